//! Generates the configuration of a service, and the way in which it works through the lines of an order.

use std::fmt;

use fastrand::Rng;

#[derive(Debug, Clone, Copy)]
pub(super) struct Plan {
    pub(super) mode: Mode,
    pub(super) policy: Policy,
    /// Whether the front end is `Once`, and not the layer.
    pub(super) is_once: bool,
    pub(super) has_recovery: bool,
    pub(super) shape: Shape,
    pub(super) lines: usize,
    /// Whether the gateway deduplicates calls by their keys.
    pub(super) has_keys: bool,
    /// Whether a line is refunded after its commit has failed, which the engine has to prevent.
    pub(super) is_careless: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Plain,
    Recommended,
    Resumable,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Policy {
    Rerun,
    Refuse,
    Ask,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    /// Each line is a payout in a step.
    Steps,
    Items,
    /// Each line is an item, within which it is charged, and then booked or refunded.
    Cart,
    /// The same in steps that run side by side.
    Join,
    /// Each line is a payout with a key of its own.
    Once {
        is_in_step: bool,
        is_spawned: bool,
    },
}

const MODES: [Mode; 3] = [Mode::Plain, Mode::Recommended, Mode::Resumable];
const POLICIES: [Policy; 3] = [Policy::Rerun, Policy::Refuse, Policy::Ask];

/// Only resumable work notices a `Once` outside of a step, so those come last.
const SHAPES: [Shape; 8] = [
    Shape::Steps,
    Shape::Items,
    Shape::Cart,
    Shape::Join,
    Shape::Once { is_in_step: true, is_spawned: false },
    Shape::Once { is_in_step: true, is_spawned: true },
    Shape::Once { is_in_step: false, is_spawned: false },
    Shape::Once { is_in_step: false, is_spawned: true },
];

/// Returns each shape, and each configuration in which the operator has to run a command.
pub(super) fn all_choices() -> impl Iterator<Item = String> {
    let rules = MODES.into_iter().flat_map(|mode| POLICIES.map(|policy| (mode, policy)));
    let all = rules.flat_map(|rules| [0, 1, 2, 3].map(|bits| rescue(rules, bits & 1 > 0, bits & 2 > 0)));
    all.chain(SHAPES.map(|shape| format!("{shape:?}")))
}

fn rescue(rules: (Mode, Policy), is_once: bool, has_recovery: bool) -> String {
    format!("an operator for {rules:?}, Once: {is_once}, recovery: {has_recovery}")
}

impl Plan {
    /// The seeds go through all configurations in turn, and half of them are resumable.
    pub(super) fn generate(seed: u64, rng: &mut Rng) -> Self {
        let turn = (seed % 48) as usize;
        let (mode, policy) = (MODES[(turn % 4).min(2)], POLICIES[turn / 4 % 3]);
        let is_resumable = mode == Mode::Resumable;
        Self {
            mode,
            policy,
            is_once: turn / 12 % 2 == 1,
            has_recovery: turn >= 24,
            shape: SHAPES[rng.usize(..if is_resumable { 8 } else { 6 })],
            lines: rng.usize(1..=3),
            has_keys: !(is_resumable && policy == Policy::Refuse && rng.bool()),
            is_careless: is_resumable && rng.u8(..3) > 0,
        }
    }

    /// Returns whether the service runs the recovery scan.
    pub(super) fn scans(&self) -> bool {
        self.mode != Mode::Plain || self.has_recovery
    }

    /// Returns whether a charge needs a booking. In plain mode, a failed commit may not survive a call beside it.
    pub(super) fn books(&self) -> bool {
        self.shape == Shape::Cart || self.shape == Shape::Join && self.mode == Mode::Resumable
    }

    /// Names this configuration as [`all_choices`] does.
    pub(super) fn rescue(&self) -> String {
        rescue((self.mode, self.policy), self.is_once, self.has_recovery)
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{self:?}")
    }
}
