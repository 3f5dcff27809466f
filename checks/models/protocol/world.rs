//! The model's state: one key's record, three requests, and the charges that were made.

/// How many requests there are, all with one key. A request is also the token of its claim, and the answer of its run.
pub(crate) const REQUESTS: usize = 3;

/// A request, by its place.
pub(crate) type Number = u8;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct World {
    pub(crate) record: Option<Record>,
    pub(crate) requests: [Request; REQUESTS],
    /// What was charged, in order.
    pub(crate) charges: Vec<Charge>,
    /// Calls that nobody waits for any more, and that the store carries out later.
    pub(crate) late: Vec<Call>,
    /// How many processes may still die.
    pub(crate) crashes: u8,
    /// How many answers of the store may still get lost, and calls come late.
    pub(crate) losses: u8,
    /// How often a lease may still end before its run does.
    pub(crate) lease_ends: u8,
    /// How often the store may still forget a record that is not completed, as after a failover.
    pub(crate) forgets: u8,
    /// Whether a record may still end by its retention.
    pub(crate) may_expire: bool,
    /// A record has ended by its retention: its key may run as new.
    pub(crate) expired: bool,
    pub(crate) marks: Marks,
}

/// What must never happen, and cannot be read from the world afterwards.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct Marks {
    /// A run began although its lease had ended, or was another one's.
    pub(crate) began_without_a_lease: bool,
    /// A completed record was changed or freed before its time.
    pub(crate) completed_was_changed: bool,
    /// A holder that lost its lease was told so.
    pub(crate) somebody_lost: bool,
    /// Two handlers were at work in one process.
    pub(crate) ran_beside: bool,
    /// A run began as the first one after a charge.
    pub(crate) began_untold: bool,
    /// Which requests came to the end of their handler, a bit for each.
    pub(crate) finished: u8,
    /// The record has kept the step.
    pub(crate) step_is_kept: bool,
    /// Which requests began after that, a bit for each.
    pub(crate) began_after_step: u8,
    /// One of them did the step again.
    pub(crate) step_ran_again: bool,
    /// Which requests took their record back from another one, a bit for each.
    pub(crate) shared: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Record {
    pub(crate) token: Number,
    pub(crate) attempt: u8,
    pub(crate) state: State,
    /// Whether it keeps the finished step of its runs, which is to charge.
    pub(crate) has_step: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum State {
    InFlight,
    Abandoned,
    Completed { answer: Number },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Charge {
    pub(crate) attempt: u8,
    pub(crate) by: Number,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Request {
    pub(crate) phase: Phase,
    pub(crate) given: Given,
}

/// What the client got.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Given {
    Nothing,
    /// An answer that is in the record.
    Answer(Number),
    /// The real answer of a run that the store failed to keep: the stated exception of plain mode.
    Unrecorded(Number),
    /// A refusal after which a retry is right, or an error.
    Refusal,
}

/// Where a request stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Phase {
    Idle,
    /// The claim was sent.
    Claiming {
        replaces: Option<Number>,
    },
    /// Only without an atomic claim: it read that there is no record, and will write.
    SawNothing,
    /// The claim was carried out, its answer is on the way.
    ClaimAnswered {
        outcome: Outcome,
        is_takeover: bool,
    },
    /// The answer of the claim was late: a renewal shows whether it still holds.
    Confirming {
        attempt: u8,
    },
    ConfirmAnswered {
        attempt: u8,
        applied: bool,
    },
    /// The handler is at work and has done nothing so far.
    Running {
        attempt: u8,
    },
    /// The handler has charged.
    Charged {
        attempt: u8,
    },
    /// The handler has charged in a step, whose result was sent to the store.
    Keeping {
        attempt: u8,
    },
    /// The record is under another token: the run takes it back if nobody else is at work or has a response.
    Reclaiming {
        replaces: Option<Number>,
    },
    /// Another run is at work. The client was refused, and the response waits for what becomes of that run.
    Kept,
    /// The process still runs the key: what was claimed beside that run is abandoned.
    HandingBack,
    /// The completion was sent; in transactional mode the commit.
    Completing {
        attempt: u8,
    },
    CompletionAnswered {
        attempt: u8,
        applied: bool,
    },
    /// The run lost its record: it reads what became of it.
    LookingUp {
        is_own_possible: bool,
    },
    /// The commit failed, and abandoning the record finds out whether it has happened.
    FindingOut,
    /// Nothing was executed: the claim is released, or abandoned again.
    GivingUp {
        attempt: u8,
    },
    /// The run was cut short: the lease is ended at once.
    Abandoning,
    /// The client has its answer, and the completion goes on in the background.
    Settling,
    /// The client was refused, and what the failed claim may have written is freed in the background.
    GivingBack {
        is_takeover: bool,
    },
    Over,
    Dead,
}

/// What a claim came to, at the moment when it was carried out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Outcome {
    Acquired { attempt: u8 },
    Existing(Record),
}

/// A call of the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Call {
    Claim {
        token: Number,
        replaces: Option<Number>,
    },
    Renew {
        token: Number,
    },
    /// A renewal that brings the result of the step.
    Keep {
        token: Number,
    },
    Complete {
        token: Number,
    },
    /// The completion together with the charge.
    Commit {
        token: Number,
        attempt: u8,
    },
    Release {
        token: Number,
    },
    Abandon {
        token: Number,
    },
}

impl World {
    pub(crate) fn new(crashes: u8, losses: u8, lease_ends: u8, forgets: u8) -> Self {
        let request = Request { phase: Phase::Idle, given: Given::Nothing };
        Self {
            record: None,
            requests: [request; REQUESTS],
            charges: Vec::new(),
            late: Vec::new(),
            crashes,
            losses,
            lease_ends,
            forgets,
            may_expire: true,
            expired: false,
            marks: Marks::default(),
        }
    }

    pub(crate) fn request(&mut self, number: Number) -> &mut Request {
        &mut self.requests[usize::from(number)]
    }

    /// Whether this request's lease runs now.
    pub(crate) fn has_lease(&self, number: Number) -> bool {
        self.record.is_some_and(|record| record.token == number && record.state == State::InFlight)
    }
}
