//! A model of one receipt: three runs of one key, each with a transaction that may outlive the run.
//!
//! It relies on the results of the claim model, so a claim is a single action here. Any record without a response may
//! be taken over or taken back, because a lease can expire at any time. A run that takes no further action has crashed.
//! The statement that inserts the receipt locks the record until the commit, so the statement and the commit are a
//! single action.

use stateright::{Model, Property};

const ONCE: &str = "a transaction commits once";
const TRUE: &str = "a stored response tells whether it committed";

/// Each variant has a name, and the property that it has to break.
pub(crate) const VARIANTS: [(&str, Receipts, Option<&str>); 10] = [
    ("receipts", Receipts::Whole, None),
    ("receipts, the name need not be new", Receipts::AnyName, Some(ONCE)),
    ("receipts, the token of the snapshot counts", Receipts::StaleToken, Some(TRUE)),
    ("receipts, the driver decides", Receipts::NoRead, Some(TRUE)),
    ("receipts, a run in doubt responds", Receipts::CompletesInDoubt, Some(TRUE)),
    ("receipts, a run in doubt frees the key", Receipts::FreesInDoubt, Some(ONCE)),
    ("receipts, a run in doubt keeps its token", Receipts::ResolvesWithoutFence, Some(TRUE)),
    ("receipts, a run in doubt does not read again", Receipts::ResolvesWithoutRead, Some(TRUE)),
    ("receipts, a completion removes them", Receipts::CompletionClears, Some(ONCE)),
    ("receipts, a run that declined takes its record back", Receipts::ReturnsDeclined, Some(TRUE)),
];

/// The protocol, whole or without one safeguard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Receipts {
    Whole,
    AnyName,
    StaleToken,
    NoRead,
    CompletesInDoubt,
    FreesInDoubt,
    ResolvesWithoutFence,
    ResolvesWithoutRead,
    CompletionClears,
    ReturnsDeclined,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct World {
    /// The run whose token the record has. Without one, there is no record.
    owner: Option<usize>,
    has_receipt: bool,
    /// Whether the stored response reports a commit.
    response: Option<bool>,
    commits: u8,
    runs: [Run; 3],
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Run {
    stage: Stage,
    /// Whether another run has had the record.
    is_shared: bool,
    /// How many statements it has made.
    statements: u8,
    /// How many transactions may still commit. Their snapshots show the token of this run, and no response.
    open: u8,
    /// Whether it has found out that none of them will commit.
    is_resolved: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Stage {
    #[default]
    New,
    Working,
    /// It believes that the transaction has committed, or that it has not.
    Knows(bool),
    Ended,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Claim,
    TakeBack,
    Begin,
    Commit,
    Read,
    Resolve,
    Complete,
    Release,
}

impl Model for Receipts {
    type State = World;
    type Action = (usize, Action);

    fn init_states(&self) -> Vec<World> {
        vec![World::default()]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Self::Action>) {
        use Action::{Begin, Claim, Commit, Complete, Read, Release, Resolve, TakeBack};

        for number in 0..world.runs.len() {
            actions.extend(
                [Claim, TakeBack, Begin, Commit, Read, Resolve, Complete, Release].map(|action| (number, action)),
            );
        }
    }

    fn next_state(&self, before: &World, (number, action): Self::Action) -> Option<World> {
        let mut world = before.clone();
        let run = &mut world.runs[number];
        let (has_token, is_open) = (world.owner == Some(number), world.response.is_none());
        let is_owner = has_token && is_open;
        let is_sure = run.stage == Stage::Knows(true) || run.statements == 0 || run.is_resolved;
        match (action, run.stage) {
            (Action::Claim, Stage::New) if is_open => {
                (run.stage, run.is_shared) = (Stage::Working, world.owner.replace(number).is_some());
            }
            (Action::TakeBack, Stage::Knows(false)) if *self != Self::ReturnsDeclined => return None,
            (Action::TakeBack, Stage::Working | Stage::Knows(_)) if is_open && !has_token => {
                (world.owner, run.is_shared) = (Some(number), true);
            }
            (Action::Begin, Stage::Working) if run.statements < 2 && is_owner => {
                run.statements += 1;
                run.open += 1;
            }
            (Action::Commit, _) if run.open > 0 => {
                run.open -= 1;
                if (has_token || *self == Self::StaleToken) && (!world.has_receipt || *self == Self::AnyName) {
                    world.has_receipt = true;
                    world.commits += 1;
                }
            }
            (Action::Read, Stage::Working) if is_owner => {
                run.stage = Stage::Knows(if *self == Self::NoRead { run.statements > 0 } else { world.has_receipt });
            }
            // The record gets a new token, so the open transactions fail. Then the run reads its receipts again.
            (Action::Resolve, Stage::Knows(false)) if is_owner && !is_sure => {
                if *self != Self::ResolvesWithoutFence {
                    run.open = 0;
                }
                run.is_resolved = !world.has_receipt || *self == Self::ResolvesWithoutRead;
            }
            (Action::Complete, Stage::Knows(has_committed))
                if is_owner && (is_sure || *self == Self::CompletesInDoubt) =>
            {
                (world.response, run.stage) = (Some(has_committed), Stage::Ended);
                world.has_receipt &= *self != Self::CompletionClears;
            }
            (Action::Release, Stage::Knows(false))
                if is_owner && !run.is_shared && (is_sure || *self == Self::FreesInDoubt) =>
            {
                (world.owner, world.has_receipt, run.stage) = (None, false, Stage::Ended);
            }
            _ => return None,
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONCE, |_, world: &World| world.commits <= 1),
            Property::always(TRUE, |_, world: &World| world.response.is_none_or(|says| says == (world.commits > 0))),
            Property::sometimes("a refusal is stored", |_, world: &World| world.response == Some(false)),
            Property::sometimes("a refusal is stored after a statement", |_, world: &World| {
                world.response == Some(false) && world.owner.is_some_and(|owner| world.runs[owner].statements > 0)
            }),
            Property::sometimes("a run reports the commit of another", |_, world: &World| {
                world.response == Some(true) && world.owner.is_some_and(|owner| world.runs[owner].statements == 0)
            }),
        ]
    }
}
