/*
 * Revisions that follow real time across partitions (ADR 55).
 *
 * Raft is abstracted: a log commits in order, and an entry that a new leader lacks was never appended. Two batches
 * of writes, and a list or a get start at arbitrary times, while the meta group and one partition each replace their
 * leader. A restart of consensusd has the same effect as a new leader, because both lose what is kept in memory.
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
chan uncommitted[2] = [2] of { byte, byte, byte };
#define FLOOR(partition, leader) floor[2 * (partition) + (leader)]

/*
 * Sets of batches in partition 0: those that each leader has pending, those whose tickets may still be slow, and those
 * that the get has passed.
 */
byte pending[2], replaceable, passed;
#define SELF (1 << _pid)

/*
 * For the assertions only: the highest revision that a client can have seen, and the one up to which the list or the
 * get has taken a partition to be complete.
 */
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
        seen_before = seen;
        pending[leader] = pending[leader] | (partition == 0 -> SELF : 0);
        replaceable = replaceable | (partition == 0 -> SELF : 0)
    }
request:
    take_ticket();
    atomic {
        replaceable = replaceable & ~SELF;
#ifndef FAULT_SLOW_TICKET_USED
        if
        :: passed & SELF -> passed = passed & ~SELF; goto request
        :: else
        fi
#endif
    }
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
        uncommitted[partition] ! ticket, seen_before, SELF
    }
}

active [2] proctype apply() {
    bit partition = _pid % 2;
    byte stamp, seen_before, batch, writes;
end_idle:
    do
    :: atomic {
        uncommitted[partition] ? stamp, seen_before, batch;
        pending[0] = pending[0] & ~batch;
        pending[1] = pending[1] & ~batch;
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
        stamp = 0; seen_before = 0; batch = 0; writes = 0
    }
    od
}

/* Only one of the two readers runs, which keeps the search small. */
bool has_reader;

active proctype list() {
    bit leader, issuer;
    byte partition, ticket, seen_before;
end_unused:
    atomic { !has_reader -> has_reader = true; seen_before = seen }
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
            listed[partition] = MAX(listed[partition], ticket)
        }
    }
    seen = MAX(seen, ticket)
}

#define INHERITS(batch) ((pending[0] & batch) && uncommitted[0] ?? [_, _, batch])

/* The get takes no ticket, but must include every write up to the revisions that were seen before it started. */
active proctype get() {
    bit leader;
    byte seen_before, awaited;
end_unused:
    atomic {
        !has_reader -> has_reader = true;
        seen_before = seen;
        if
        :: leader = 0
        :: leader = term[0]
        fi;
#ifndef FAULT_GET_SKIPS_BATCHES
        awaited = pending[leader]
#endif
    }
    /* It may stop waiting for the batches that have no ticket yet. */
    if
    :: d_step { passed = awaited & replaceable; awaited = awaited & ~replaceable }
    :: skip
    fi;
end_deposed:
    /* A new leader's read index covers the entries of its predecessor. */
    d_step {
        leader == term[0] && !(awaited & pending[leader]) && !(leader && (INHERITS(1) || INHERITS(2))) ->
        listed[0] = MAX(listed[0], seen_before);
        leader = 0; seen_before = 0; awaited = 0
    }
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
