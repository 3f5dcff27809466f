//! The variants that are checked: the real protocol, and the protocol with one safeguard removed.

use stateright::{Model, Property};

use crate::{
    properties,
    step::{self, Action},
    world::World,
};

/// What a run that was cut short is followed by.
///
/// The default of a plain layer is `Refuse` until the record has a step, and `Rerun` from then on. The model has neither
/// that switch, nor a step's intent, nor the mark with which a run asks for a rerun. The simulation covers those.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Policy {
    Rerun,
    Refuse,
}

/// One way to play.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Variant {
    pub(crate) name: &'static str,
    pub(crate) policy: Policy,
    /// Whether the charge commits together with the completion.
    pub(crate) is_transactional: bool,
    /// Whether the handler charges in a step.
    pub(crate) has_steps: bool,
    pub(crate) without: Without,
    /// The property that the checker must find broken; `None` for the protocol as it is.
    pub(crate) breaks: Option<&'static str>,
    pub(crate) crashes: u8,
    pub(crate) losses: u8,
    pub(crate) lease_ends: u8,
    pub(crate) forgets: u8,
    /// Whether all requests reach one process; else each may be a process of its own.
    pub(crate) is_one_process: bool,
}

/// The safeguard that is left out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Without {
    Nothing,
    /// Completions, renewals and releases do not look at the token.
    Fencing,
    /// A claim reads first and writes later.
    AtomicClaim,
    /// A takeover replaces whatever is there, and not the claim that it saw.
    NamedTakeover,
    /// A claim whose answer was late is believed.
    Confirmation,
    /// A commit does not look at the token.
    FencedCommit,
    /// A rerun that did nothing frees the key, and the next run is not told.
    Memory,
    /// The answer of a commit that failed goes out.
    FindingOut,
    /// A run whose record was taken over gives up, also if nobody has a response.
    Reclaiming,
    /// A run that takes its record back forgets that another one had it.
    Sharing,
    /// A process does not look whether it still runs the key.
    OwnRuns,
    /// The record is completed when the response begins, and the work is done while it streams.
    WholeStream,
    /// A takeover forgets the steps of the earlier attempt.
    StepsAfterTakeover,
    /// A run that did nothing after its step frees the key.
    StepsAtTheEnd,
}

const PLAIN: Variant = Variant {
    name: "plain, Rerun",
    policy: Policy::Rerun,
    is_transactional: false,
    has_steps: false,
    without: Without::Nothing,
    breaks: None,
    crashes: 1,
    losses: 1,
    lease_ends: 2,
    forgets: 0,
    is_one_process: false,
};
const FORGETFUL: Variant = Variant {
    name: "plain, Rerun, one process, a store that forgets",
    is_one_process: true,
    crashes: 0,
    losses: 0,
    lease_ends: 1,
    forgets: 1,
    ..PLAIN
};
const STEPS: Variant = Variant { name: "with a step, Rerun", has_steps: true, ..PLAIN };
const TRANSACTIONAL: Variant =
    Variant { name: "transactional, Rerun", is_transactional: true, crashes: 2, lease_ends: 3, ..PLAIN };

impl Variant {
    pub(crate) const ALL: &[Self] = &[
        PLAIN,
        Self { name: "plain, Refuse", policy: Policy::Refuse, ..PLAIN },
        TRANSACTIONAL,
        Self { name: "transactional, Refuse", policy: Policy::Refuse, ..TRANSACTIONAL },
        FORGETFUL,
        STEPS,
        Self {
            name: "with a step, forgotten by a takeover",
            without: Without::StepsAfterTakeover,
            breaks: Some(properties::STEP_ONCE),
            ..STEPS
        },
        Self {
            name: "with a step, forgotten by a run that then did nothing",
            without: Without::StepsAtTheEnd,
            breaks: Some(properties::STEP_ONCE),
            ..STEPS
        },
        Self {
            name: "plain, without fencing",
            without: Without::Fencing,
            breaks: Some(properties::COMPLETED_STAYS),
            ..PLAIN
        },
        Self {
            name: "transactional, without fencing",
            without: Without::Fencing,
            breaks: Some(properties::CHARGED_ONCE),
            ..TRANSACTIONAL
        },
        Self {
            name: "plain, a claim that reads first",
            without: Without::AtomicClaim,
            breaks: Some(properties::TOLD),
            ..PLAIN
        },
        Self {
            name: "plain, a takeover of whatever is there",
            without: Without::NamedTakeover,
            breaks: Some(properties::COMPLETED_STAYS),
            ..PLAIN
        },
        Self {
            name: "plain, late claims believed",
            without: Without::Confirmation,
            breaks: Some(properties::BEGAN_WITH_LEASE),
            ..PLAIN
        },
        Self {
            name: "transactional, a commit without fencing",
            without: Without::FencedCommit,
            breaks: Some(properties::CHARGED_ONCE),
            ..TRANSACTIONAL
        },
        Self {
            name: "plain, a rerun that did nothing frees the key",
            without: Without::Memory,
            breaks: Some(properties::TOLD),
            ..PLAIN
        },
        Self {
            name: "plain, a late run gives up for a retry that did nothing",
            without: Without::Reclaiming,
            breaks: Some(properties::FINISHED_IS_KEPT),
            ..PLAIN
        },
        Self {
            name: "plain, a late run that did nothing frees the key of an interrupted retry",
            without: Without::Sharing,
            breaks: Some(properties::BEGAN_TOLD),
            ..PLAIN
        },
        Self {
            name: "one process that does not know its own runs",
            without: Without::OwnRuns,
            breaks: Some(properties::ONE_AT_A_TIME),
            ..FORGETFUL
        },
        Self {
            name: "plain, a stream that is recorded when it begins",
            without: Without::WholeStream,
            breaks: Some(properties::ANSWERED_IS_CHARGED),
            ..PLAIN
        },
        Self {
            name: "transactional, the answer of a failed commit goes out",
            without: Without::FindingOut,
            breaks: Some(properties::ANSWERED_IS_CHARGED),
            ..TRANSACTIONAL
        },
    ];
}

/// The protocol for the checker.
pub(crate) struct Protocol {
    pub(crate) variant: Variant,
}

impl Protocol {
    pub(crate) fn new(variant: &Variant) -> Self {
        Self { variant: *variant }
    }
}

impl Model for Protocol {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        vec![World::new(self.variant.crashes, self.variant.losses, self.variant.lease_ends, self.variant.forgets)]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        step::enabled(&self.variant, world, actions);
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        Some(step::after(&self.variant, world, action))
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::of(&self.variant)
    }
}
