//! The invariants that must hold in every state, and the states that must be reachable for the model to be meaningful.

use std::collections::BTreeSet;

use stateright::Property;

use crate::{
    variant::{Policy, Protocol, Variant},
    world::{Given, Number, Phase, REQUESTS, State, World},
};

pub(crate) const TOLD: &str = "a second charge is made only by an attempt that was told";
pub(crate) const CHARGED_ONCE: &str = "there is at most one charge";
pub(crate) const ONE_ANSWER: &str = "one key has one answer";
pub(crate) const ANSWERED_IS_CHARGED: &str = "who was answered was charged";
pub(crate) const COMPLETED_STAYS: &str = "what is completed stays as it is";
pub(crate) const BEGAN_WITH_LEASE: &str = "a run begins only under a lease of its own";

pub(crate) const BEGAN_TOLD: &str = "a run that begins after a charge is told";
pub(crate) const FINISHED_IS_KEPT: &str = "a run that finishes leaves a response";
pub(crate) const STEP_ONCE: &str = "a run that begins after a finished step does not repeat it";
pub(crate) const ONE_AT_A_TIME: &str = "a process runs a key once at a time";

pub(crate) fn of(variant: &Variant) -> Vec<Property<Protocol>> {
    let mut properties = vec![
        Property::always(TOLD, |protocol: &Protocol, world: &World| {
            let attempts: BTreeSet<_> = world.charges.iter().map(|charge| charge.attempt).collect();
            // What a store forgets it cannot tell.
            protocol.variant.forgets > 0 || world.expired || attempts.len() == world.charges.len()
        }),
        Property::always(ONE_ANSWER, |_, world: &World| {
            let mut answers: BTreeSet<_> = recorded(world).collect();
            if let Some(State::Completed { answer }) = world.record.map(|record| record.state)
                && !answers.is_empty()
            {
                answers.insert(answer);
            }
            world.expired || answers.len() <= 1
        }),
        Property::always(ANSWERED_IS_CHARGED, |protocol: &Protocol, world: &World| {
            // With steps, an earlier attempt may have charged for it.
            let is_charged =
                |answer| world.charges.iter().any(|charge| charge.by == answer || protocol.variant.has_steps);
            let unrecorded = world.requests.iter().filter_map(|request| match request.given {
                Given::Unrecorded(answer) => Some(answer),
                _ => None,
            });
            recorded(world).chain(unrecorded).all(is_charged)
        }),
        Property::always(COMPLETED_STAYS, |_, world: &World| !world.marks.completed_was_changed),
        Property::always(STEP_ONCE, |_, world: &World| world.expired || !world.marks.step_ran_again),
        Property::always(ONE_AT_A_TIME, |_, world: &World| !world.marks.ran_beside),
        Property::always(BEGAN_TOLD, |protocol: &Protocol, world: &World| {
            protocol.variant.forgets > 0 || !world.marks.began_untold
        }),
        Property::always(BEGAN_WITH_LEASE, |_, world: &World| !world.marks.began_without_a_lease),
        Property::sometimes("all three requests get one answer", |_, world: &World| recorded(world).count() == 3),
        Property::sometimes("a request is refused while another one runs", |_, world: &World| {
            world.requests.iter().any(|request| request.given == Given::Refusal) && world.record.is_some()
        }),
        Property::sometimes("the retention ends and the key runs anew", |_, world: &World| {
            world.expired && world.charges.len() == 2
        }),
    ];
    // In a transaction, a run that loses its record has done nothing.
    if !variant.is_transactional {
        properties.push(Property::always(FINISHED_IS_KEPT, |_, world: &World| {
            let is_quiet = world.late.is_empty()
                && world
                    .requests
                    .iter()
                    .all(|request| matches!(request.phase, Phase::Idle | Phase::Over | Phase::Dead));
            let finished = |number: usize| world.marks.finished & (1 << number) != 0;
            let has_finished =
                (0..REQUESTS).any(|number| finished(number) && world.requests[number].phase == Phase::Over);
            let is_kept = world.record.is_some_and(|record| matches!(record.state, State::Completed { .. }));
            world.expired || !is_quiet || !has_finished || is_kept
        }));
    }
    if variant.is_transactional || variant.policy == Policy::Refuse {
        properties.push(Property::always(CHARGED_ONCE, |_, world: &World| world.expired || world.charges.len() <= 1));
    }
    if variant.policy == Policy::Rerun {
        properties.push(Property::sometimes("a holder that lost its lease is told so", |_, world: &World| {
            world.marks.somebody_lost
        }));
        properties.push(Property::sometimes("each crash is survived", |_, world: &World| {
            world.crashes == 0 && recorded(world).count() == 1
        }));
        if !variant.is_transactional {
            properties.push(Property::sometimes("an attempt that was told charges again", |_, world: &World| {
                !world.expired && world.charges.len() == 2
            }));
        }
    }
    properties
}

fn recorded(world: &World) -> impl Iterator<Item = Number> {
    world.requests.iter().filter_map(|request| match request.given {
        Given::Answer(answer) => Some(answer),
        _ => None,
    })
}
