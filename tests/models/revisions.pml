/*
 * Revisions that follow real time across partitions (ADR 55).
 *
 * Raft is abstracted: a log commits in order, and an entry that a new leader lacks was never appended. Two batches
 * of writes and one list start at arbitrary times, while the meta group and one partition each replace their leader. A
 * restart of consensusd has the same effect as a new leader, because both lose the state that is kept in memory.
 *
 * Each FAULT_ macro removes one rule. The checker must find a violation for each of them.
 */

#define STEP 2
#define MAX(a, b) ((a) > (b) -> (a) : (b))

/* The meta group. It has three voters: its first leader, its second leader and a witness. */
bit meta_term;
/* Whether the first leader voted for the second. If not, the witness did, and the first does not know that it was deposed. */
bit old_leader_voted;
byte last_ticket[2];
byte ceiling[2];

/* The partitions. Each array element of `floor` belongs to one leader. */
bit term[2];
byte floor[4];
byte clock[2];
chan uncommitted[2] = [2] of { byte, byte };
#define FLOOR(partition, leader) floor[2 * (partition) + (leader)]

/* For the assertions only: the highest revision that a client can have seen, and the one that the list has read. */
byte seen;
byte listed[2];

/* A request that blocks at an `end` label has failed, and its client gets an error. */
inline take_ticket() {
    /* The witness sends the term of its vote with the request. */
#ifndef FAULT_WITNESS_STALE
    issuer = meta_term && !old_leader_voted;
#endif
    atomic {
        if
        :: issuer == 0 && !old_leader_voted
        :: issuer = meta_term
#ifdef FAULT_TICKET_UNCONFIRMED
        :: issuer = 0
#endif
        fi
    }
    /* The leader may be deposed between its confirmation and its response. Its clock may be ahead. */
    atomic {
        if
        :: ticket = last_ticket[issuer] + STEP
        :: ticket = last_ticket[issuer] + 2 * STEP
        fi;
end_no_ceiling:
        if
        :: ticket <= ceiling[issuer]
        :: ticket > ceiling[issuer] && issuer == meta_term -> ceiling[issuer] = ticket + STEP
        fi;
        last_ticket[issuer] = ticket;
        issuer = 0
    }
}

active [2] proctype write() {
    bit partition, leader, issuer;
    byte ticket, seen_before;
    atomic {
        if
        :: partition = 0
        :: partition = 1
        fi;
        leader = term[partition];
        seen_before = seen
    }
    take_ticket();
end_deposed:
    atomic {
#ifdef FAULT_TICKET_CACHED
        seen_before = seen;
#endif
#ifdef FAULT_TICKET_OUTLIVES_TERM
        leader = term[partition];
#endif
        leader == term[partition];
#ifndef FAULT_FLOOR_IGNORED
        ticket = MAX(ticket, FLOOR(partition, leader));
#endif
        uncommitted[partition] ! ticket, seen_before
    }
}

active [2] proctype apply() {
    bit partition = _pid % 2;
    byte stamp, seen_before, writes;
end_idle:
    do
    :: atomic {
        uncommitted[partition] ? stamp, seen_before;
        stamp = MAX(stamp, clock[partition]);
        if
        :: writes = 1
        :: writes = STEP + 1
        fi;
#ifndef FAULT_TICKET_OVERFLOWS
        /* The writes that would reach the next ticket are rejected. */
        writes = (stamp % STEP + writes < STEP -> writes : STEP - 1 - stamp % STEP);
#endif
        if
        :: writes > 0 ->
            /* Revisions follow real time, and the state at a revision that was read never changes. */
            assert(stamp + 1 > seen_before);
            assert(stamp + 1 > listed[partition]);
            clock[partition] = stamp + writes;
            seen = MAX(seen, clock[partition])
        :: else
        fi;
        stamp = 0; seen_before = 0; writes = 0
    }
    od
}

active proctype list() {
    bit leader, issuer;
    byte partition, ticket, seen_before;
    seen_before = seen;
    take_ticket();
    /* The revision of a list covers all acknowledged writes. */
    assert(ticket >= seen_before);
    for (partition : 0 .. 1) {
        atomic {
            if
            :: leader = 0
            :: leader = term[partition]
            fi;
            FLOOR(partition, leader) = ticket
        }
#ifndef FAULT_CLOSE_UNCONFIRMED
end_deposed:
        leader == term[partition];
#endif
        atomic {
#ifndef FAULT_CLOSE_SKIPS_TAIL
            empty(uncommitted[partition]);
#endif
            listed[partition] = ticket
        }
    }
    seen = MAX(seen, ticket)
}

active proctype replace_meta_leader() {
    atomic {
        meta_term = 1;
        if
        :: old_leader_voted = 1
        :: skip
        fi;
        ceiling[1] = ceiling[0];
#ifndef FAULT_CEILING_IGNORED
        last_ticket[1] = ceiling[0]
#endif
    }
}

active proctype replace_partition_leader() {
    term[0] = 1
}
