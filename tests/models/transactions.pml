/*
 * Transactions across partitions (ADR 70).
 *
 * The model assumes what revisions.pml checks: tickets increase, and a close covers all stamped entries. A partition
 * therefore applies a batch in the step that stamps it. Sessions are assumed too, so no command is applied twice.
 *
 * One transaction runs with any OTHERS of these: a second transaction or a retry, a put, a read, a leader's timer, a
 * split, a new meta leader and a new partition leader. A restart of consensusd has the same effect as a new leader. Any
 * step can be delayed for ever, which covers a crashed coordinator and a lost partition.
 *
 * Each FAULT_ macro removes one rule. The checker must find a violation for each of them.
 */

#define OTHERS 2
#define STEP 4
#define LIFETIME (5 * STEP)
#define MAX(a, b) ((a) > (b) -> (a) : (b))
#define MIN(a, b) ((a) < (b) -> (a) : (b))

byte others;
bool is_stopped;
#define MAY_JOIN (is_started[0] && others < OTHERS)

/* Partition 0 has keys 0 and 1, and partition 1 has keys 2 and 3. The split moves key 2 to partition 2. */
bool is_split;
#define OWNER(k) ((k) == 2 && is_split -> 2 : (k) / 2)
byte modified[4];
byte clock[3], floor[3];
bit term[3];
bool has_idempotency_record;

/* Transaction t has the parts 2t, in its home partition 0, and 2t + 1. A fenced write only reads in its home. */
bool is_started[2], is_commit_sent[2], is_abandoned[2];
bool is_fenced, is_retry, is_disjoint;
#define KEY(part) (2 * ((part) % 2) + ((part) >= 2 && is_disjoint))
#define WRITES(part) ((part) % 2 || !is_fenced)
byte partition_of[4], deadline[4], version_read[4];
bool is_held[4];
#define HELD_IN(part, p) (is_held[part] && partition_of[part] == (p))
#define HAS_HOLDS(p) (HELD_IN((p) > 0, p) || HELD_IN(2 + ((p) > 0), p))
#define HOLDS(part, k) (HELD_IN(part, OWNER(k)) && KEY(part) == (k))
#define IS_HELD(k) (HOLDS((k) / 2, k) || HOLDS(2 + (k) / 2, k))

/* The meta group. `waiting` and `round` are sets of transactions, and `decided` is a set of parts. */
byte last_ticket, reserved;
byte waiting, round, round_ticket;
byte revision[2], decided;
#define HAS(set, member) ((set) >> (member) & 1)
#define PARTS_IN(p) ((p) == 0 -> 5 : (partition_of[1] == (p)) << 1 | (partition_of[3] == (p)) << 3)

/* For the assertions only: the highest revision that a client can have seen, and at which each key was read. */
byte seen, seen_at_start[2], read_at[4];
bool is_applied[4];
#define IS_COMMITTED_BY(t, at) (revision[t] && revision[t] <= (at))
#define IS_MISSING(part, k, at) (KEY(part) == (k) && IS_COMMITTED_BY((part) / 2, at) && !is_applied[part])
#define IS_COMPLETE(k, at) (!IS_MISSING((k) / 2, k, at) && !IS_MISSING(2 + (k) / 2, k, at))

hidden byte i, n, stamp, next;

#define TICKET_AFTER(above) ((MAX(last_ticket, above) / STEP + 1) * STEP)
#ifdef FAULT_TICKET_PASSES_ROUND
#define CAN_ISSUE(above) true
#else
#define CAN_ISSUE(above) (!reserved || TICKET_AFTER(above) < reserved)
#endif

/* The leader of partition p receives the last ticket, with the decisions for that partition. */
inline receive_ticket() {
    ticket = last_ticket;
    decisions = decided & PARTS_IN(p);
#ifdef FAULT_DECISION_FORGOTTEN
    decided = decided & ~decisions;
#endif
    leader = term[p]
}

inline take_ticket(above) {
    last_ticket = TICKET_AFTER(above);
    receive_ticket()
}

/* Partition p applies the decisions that came with a ticket, in the order of their revisions. */
inline finish() {
    for (n : 0 .. 1) {
        i = 2 * (n ^ (revision[1] < revision[0])) + (p > 0);
        next = revision[i / 2];
        if
        :: (HAS(decisions, i)
#ifndef FAULT_FINISH_REPEATED
            && next > clock[p]
#endif
        ) ->
            /* The part applies once, to the state that it has read, and changes no state that anyone has read. */
            assert(is_held[i] && modified[KEY(i)] == version_read[i]);
            assert(!WRITES(i) || next > read_at[KEY(i)]);
            modified[KEY(i)] = (WRITES(i) -> next : modified[KEY(i)]);
            read_at[KEY(i)] = MAX(read_at[KEY(i)], next);
            has_idempotency_record = has_idempotency_record || p == 0;
            clock[p] = next;
            floor[p] = MAX(floor[p], next - next % STEP);
            is_held[i] = false;
            is_applied[i] = true;
            decided = decided & ~(1 << i)
        :: else
        fi
    }
    decisions = 0
}

/* Partition p stamps a batch, and drops the holds that have expired. */
inline start_batch() {
#ifndef FAULT_STAMP_BEFORE_FINISH
    finish();
#endif
    stamp = MAX(ticket, floor[p]);
    floor[p] = stamp;
#ifndef FAULT_HOLD_NEVER_EXPIRES
    for (i : 0 .. 3) {
        is_held[i] = is_held[i] && !(partition_of[i] == p && deadline[i] < stamp)
    }
#endif
#ifdef FAULT_STAMP_BEFORE_FINISH
    finish();
#endif
    ticket = 0
}

inline start_transaction(t) {
    is_started[t] = true;
    seen_at_start[t] = seen;
    partition_of[2 * t + 1] = OWNER(KEY(2 * t + 1))
}

/* The coordinators start their transactions, and request a commit once both parts were held. */
#define MAY_COMMIT(t) (deadline[2 * t] && deadline[2 * t + 1] && !is_commit_sent[t] && !is_abandoned[t])
active proctype coordinators() provided (!is_stopped) {
    atomic {
        if
        :: is_fenced = true
        :: skip
        fi;
        start_transaction(0)
    }
end:
    do
    :: atomic {
        MAY_JOIN && !is_started[1] -> others++;
        if
        :: is_retry = true
        :: !is_fenced -> is_disjoint = true
        :: skip
        fi;
        start_transaction(1)
    }
    :: d_step { MAY_COMMIT(0) -> is_commit_sent[0] = true; waiting = waiting | 1 }
    :: d_step { MAY_COMMIT(1) -> is_commit_sent[1] = true; waiting = waiting | 2 }
    od
}

/* Holds and releases one part. To limit the search, a Hold shares the last ticket and takes no revision. */
active [4] proctype hold() provided (!is_stopped) {
    byte part = _pid - 1, p, ticket, decisions;
    bit leader;
end_ticket:
    d_step {
        is_started[part / 2] -> p = partition_of[part];
        receive_ticket();
        start_batch();
        if
        :: (true
#ifndef FAULT_HOLD_IGNORES_SPLIT
            && p == OWNER(KEY(part))
#endif
#ifndef FAULT_HOLD_IGNORES_HOLDS
            && !(HOLDS(part ^ 2, KEY(part)) && WRITES(part))
#endif
#ifndef FAULT_RETRY_IGNORES_HOLD
            && !(is_retry && p == 0 && is_held[part ^ 2])
#endif
            && !(is_retry && p == 0 && has_idempotency_record)
        ) ->
            is_held[part] = true;
            deadline[part] = stamp + LIFETIME;
            version_read[part] = modified[KEY(part)]
        :: else
        fi;
        p = 0; leader = 0
    }
end_held:
    d_step {
        (is_held[part]
#ifndef FAULT_RELEASE_AFTER_COMMIT
        && !is_commit_sent[part / 2]
#endif
        ) ->
        is_abandoned[part / 2] = true;
        is_held[part] = false
    }
}

/* The meta group applies a round. Its clients may get their responses immediately. */
inline decide() {
    for (i : 0 .. 1) {
        next = round_ticket + 1 + i;
        if
        :: (HAS(round, i)
#ifndef FAULT_DEADLINE_IGNORED
            && next <= MIN(deadline[2 * i], deadline[2 * i + 1])
#endif
        ) ->
            /* Revisions follow real time, and a request with an idempotency key takes effect once. */
            assert(next > seen_at_start[i]);
            assert(!(is_retry && revision[1 - i]));
            revision[i] = next;
            decided = decided | 3 << 2 * i;
            seen = MAX(seen, next)
        :: else
        fi
    }
#ifndef FAULT_TICKET_TRAILS_ROUND
    last_ticket = MAX(last_ticket, round_ticket);
#endif
    round = 0; round_ticket = 0; reserved = 0
}

active proctype meta_leader() provided (!is_stopped) {
end:
    do
    :: d_step {
        waiting && !round -> round = waiting; waiting = 0;
        round_ticket = last_ticket + 2 * STEP;
        reserved = round_ticket
    }
    :: d_step { round -> decide() }
    od
}

/* The successor starts above the ceiling. It has applied a round that it inherits, and any other is proposed again. */
active proctype replace_meta_leader() provided (!is_stopped) {
end:
    d_step {
        MAY_JOIN -> others++;
        last_ticket = MAX(last_ticket, reserved) + STEP;
#ifndef FAULT_ROUND_OUTLIVES_TERM
        waiting = waiting | round; round = 0; round_ticket = 0;
#endif
        reserved = 0
    }
}

active proctype replace_partition_leader() provided (!is_stopped) {
end:
    if
    :: d_step { MAY_JOIN -> others++; term[0] = 1; floor[0] = 0 }
    :: d_step { MAY_JOIN -> others++; term[1] = 1; floor[1] = 0 }
    fi
}

active proctype split() provided (!is_stopped) {
end:
    d_step {
        (MAY_JOIN
#ifndef FAULT_SPLIT_IGNORES_HOLDS
        && !HAS_HOLDS(1)
#endif
        ) ->
        others++;
        is_split = true;
        clock[2] = clock[1]
    }
}

active proctype put() provided (!is_stopped) {
    byte key, p, ticket, decisions, seen_before;
    bit leader;
end_ticket:
    atomic {
        MAY_JOIN && CAN_ISSUE(0) -> others++;
        if
        :: key = 0
        :: key = 2
        :: key = 3
        fi;
        d_step { p = OWNER(key); seen_before = seen; take_ticket(0) }
    }
end_deposed:
    d_step {
        leader == term[p] -> start_batch();
        next = MAX(stamp, clock[p]) + 1;
        if
        :: (next / STEP == stamp / STEP && p == OWNER(key)
#ifndef FAULT_WRITE_IGNORES_HOLDS
            && !IS_HELD(key)
#endif
        ) ->
            /* The put follows real time, and a comparison in its place would see every earlier transaction. */
            assert(next > seen_before && next > read_at[key] && IS_COMPLETE(key, next));
            modified[key] = next;
            clock[p] = next;
            seen = MAX(seen, next)
        :: else
        fi;
        key = 0; p = 0; seen_before = 0; leader = 0
    }
}

/*
 * Closes a revision and reads one key. The result is compared with the decisions of the meta group, so the readers of
 * different partitions agree on them.
 */
active proctype read() provided (!is_stopped) {
    byte key, p, at, ticket, decisions;
    bit leader;
end_start:
    atomic {
        MAY_JOIN -> others++;
        if
        :: key = 0
        :: key = 2
        fi;
        if
        /* A list, a backup or a get of a held key takes a ticket. */
        :: CAN_ISSUE(0) -> last_ticket = TICKET_AFTER(0); assert(last_ticket > seen); seen = last_ticket
        /* A watch closes a revision that it has found in another partition. */
        :: skip
        fi;
        d_step {
            p = OWNER(key); at = seen; leader = term[p];
#ifdef FAULT_FLOOR_BEFORE_FINISH
            floor[p] = MAX(floor[p], at);
#endif
#ifndef FAULT_CLOSE_IGNORES_HOLDS
            if
            :: HAS_HOLDS(p) -> receive_ticket()
            :: else
            fi;
#endif
            ticket = 0
        }
    }
end_deposed:
    d_step {
        leader == term[p] && p == OWNER(key) -> finish();
        floor[p] = MAX(floor[p], at);
        assert(IS_COMPLETE(key, at));
        read_at[key] = MAX(read_at[key], at);
        key = 0; p = 0; at = 0; leader = 0
    }
}

#define LAST_DEADLINE(p) MAX(deadline[(p) > 0], deadline[2 + ((p) > 0)])

/* A leader requests a ticket above the deadlines of its holds. Its timer may fire at any time. */
active proctype timer() provided (!is_stopped) {
    byte p, ticket, decisions;
    bit leader;
end_ticket:
    atomic {
        if
        :: MAY_JOIN && HAS_HOLDS(0) && CAN_ISSUE(LAST_DEADLINE(0)) -> p = 0
        :: MAY_JOIN && HAS_HOLDS(1) && CAN_ISSUE(LAST_DEADLINE(1)) -> p = 1
        fi;
        d_step { others++; next = LAST_DEADLINE(p); take_ticket(next) }
    }
end_deposed:
    d_step { leader == term[p] -> start_batch(); p = 0; leader = 0 }
}

/*
 * Stops all other processes in any state. A get that takes no ticket must see every acknowledged transaction. Then,
 * with one ticket and without a coordinator or another partition, each partition must apply its committed parts and
 * release all of its keys.
 */
active proctype inspect() {
    byte p, ticket, decisions;
    bit leader;
    d_step {
        is_started[0] -> is_stopped = true;
        for (i : 0 .. 3) {
#ifndef FAULT_GET_IGNORES_HOLDS
            assert(!WRITES(i / 2) || IS_COMPLETE(i, seen) || IS_HELD(i))
#else
            assert(!WRITES(i / 2) || IS_COMPLETE(i, seen))
#endif
        }
        decide();
        for (p : 0 .. 2) {
            next = LAST_DEADLINE(p); take_ticket(next);
            start_batch();
            assert(!HAS_HOLDS(p))
        }
        for (i : 0 .. 3) {
            assert(is_applied[i] == (revision[i / 2] > 0))
        }
        skip
    }
}
