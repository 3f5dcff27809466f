//! The model's transitions: the actions that are possible in a state, and the state that each leads to.

use crate::{
    variant::{Policy, Variant, Without},
    world::{Call, Charge, Given, Number, Outcome, Phase, REQUESTS, Record, State, World},
};

/// A step of a request is named after the phase that it ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// A request comes, and its claim is sent.
    Arrive(Number),
    /// The store carries out the call of a request.
    CarryOut(Number),
    /// The answer of the store arrives soon enough.
    Deliver(Number),
    /// It arrives late, or the request waits, where that makes a difference.
    DeliverLate(Number),
    /// The call or its answer gets lost.
    Lose(Number),
    /// Nobody waits for the call any more, and the store carries it out later.
    GiveUpOn(Number),
    /// The store carries out such a call.
    CarryOutLate(Call),
    /// It never arrives.
    Forget(Call),
    /// The handler charges.
    Charge(Number),
    /// The handler is done, and its completion or commit is sent.
    Finish(Number),
    /// The handler says that nothing was executed.
    DoNothing(Number),
    /// The handler fails, maybe after it has charged.
    Fail(Number),
    /// The lease is renewed, or the run takes its record back.
    Renew(Number),
    /// The lease ends: it was not renewed, or the process was paused.
    EndLease,
    /// The record's time is over, and it is purged.
    Expire,
    /// The store forgets a record that is not completed.
    LoseRecord,
    /// The process of a request dies; `true` if the call that it has sent is still carried out.
    Crash(Number, bool),
}

pub(crate) fn enabled(variant: &Variant, world: &World, actions: &mut Vec<Action>) {
    use Action::{
        Arrive, CarryOut, CarryOutLate, Charge, Crash, Deliver, DeliverLate, DoNothing, EndLease, Expire, Fail, Finish,
        Forget, GiveUpOn, Lose, LoseRecord, Renew,
    };
    for number in 0..u8::try_from(REQUESTS).expect("three is a small number") {
        let phase = world.requests[usize::from(number)].phase;
        let may_lose = world.losses > 0;
        match phase {
            // They are alike, so that it is enough to let them come in the order of their numbers.
            Phase::Idle if number == 0 || world.requests[usize::from(number) - 1].phase != Phase::Idle => {
                actions.push(Arrive(number));
            }
            Phase::Idle => {}
            Phase::Claiming { .. } | Phase::Completing { .. } | Phase::Keeping { .. } => {
                actions.push(CarryOut(number));
                if may_lose {
                    actions.push(Lose(number));
                    if call_of(variant, number, phase).is_some() {
                        actions.push(GiveUpOn(number));
                    }
                }
            }
            Phase::Confirming { .. } => {
                actions.push(CarryOut(number));
                if may_lose {
                    actions.push(Lose(number));
                }
            }
            Phase::SawNothing
            | Phase::GivingUp { .. }
            | Phase::Abandoning
            | Phase::Settling
            | Phase::Reclaiming { .. }
            | Phase::HandingBack
            | Phase::GivingBack { .. } => {
                actions.push(CarryOut(number));
            }
            Phase::Kept => {
                if !world.record.is_some_and(|record| record.state == State::InFlight) {
                    actions.push(CarryOut(number));
                }
            }
            // The write waits as long as the commit may still happen.
            Phase::FindingOut => {
                if !world.late.iter().any(|call| matches!(call, Call::Commit { token, .. } if *token == number)) {
                    actions.push(CarryOut(number));
                }
            }
            Phase::LookingUp { is_own_possible } => {
                actions.push(CarryOut(number));
                if may_lose && is_own_possible {
                    actions.push(Lose(number));
                }
            }
            Phase::ClaimAnswered { outcome, .. } => {
                let is_late_at_best = matches!(outcome, Outcome::Acquired { .. }) && !world.has_lease(number);
                if !is_late_at_best || variant.without == Without::Confirmation {
                    actions.push(Deliver(number));
                }
                actions.push(DeliverLate(number));
                if may_lose {
                    actions.push(Lose(number));
                }
            }
            Phase::ConfirmAnswered { applied, .. } => {
                if !applied || world.has_lease(number) {
                    actions.push(Deliver(number));
                }
                if applied {
                    actions.push(DeliverLate(number));
                }
            }
            Phase::CompletionAnswered { .. } => {
                actions.push(Deliver(number));
                if may_lose {
                    actions.push(Lose(number));
                }
            }
            Phase::Running { .. } => {
                actions.extend([DoNothing(number), Fail(number)]);
                actions.push(if variant.is_transactional { Finish(number) } else { Charge(number) });
                if variant.without == Without::WholeStream {
                    actions.push(Finish(number));
                }
            }
            Phase::Charged { .. } => {
                actions.extend([Finish(number), Fail(number)]);
                if variant.has_steps {
                    actions.push(DoNothing(number));
                }
            }
            Phase::Over | Phase::Dead => {}
        }
        let is_due = match world.record {
            // A claim is renewed only while nobody took it over, and is otherwise taken back.
            Some(record) => record.state == State::Abandoned,
            None => variant.forgets > 0,
        };
        if is_renewed(phase) && is_due {
            actions.push(Renew(number));
        }
        if world.crashes > 0 && !matches!(phase, Phase::Idle | Phase::Over | Phase::Dead) {
            actions.push(Crash(number, false));
            if call_of(variant, number, phase).is_some() {
                actions.push(Crash(number, true));
            }
        }
    }
    for call in &world.late {
        actions.extend([CarryOutLate(*call), Forget(*call)]);
    }
    if world.forgets > 0 && matches!(world.record, Some(Record { state: State::InFlight | State::Abandoned, .. })) {
        actions.push(LoseRecord);
    }
    match world.record.map(|record| record.state) {
        Some(State::InFlight) if world.lease_ends > 0 => actions.push(EndLease),
        // A record in flight is never purged.
        Some(State::Abandoned | State::Completed { .. }) if world.may_expire => actions.push(Expire),
        Some(_) | None => {}
    }
}

pub(crate) fn after(variant: &Variant, world: &World, action: Action) -> World {
    let mut next = world.clone();
    match action {
        Action::Arrive(number) => next.request(number).phase = Phase::Claiming { replaces: None },
        Action::CarryOut(number) => carry_out(variant, &mut next, number),
        Action::Deliver(number) => deliver(variant, &mut next, number, false),
        Action::DeliverLate(number) => deliver(variant, &mut next, number, true),
        Action::Lose(number) => {
            next.losses -= 1;
            lose(variant, &mut next, number);
        }
        Action::GiveUpOn(number) => {
            next.losses -= 1;
            let phase = next.request(number).phase;
            remember(&mut next, call_of(variant, number, phase).expect("it has sent a call"));
            lose(variant, &mut next, number);
        }
        Action::CarryOutLate(call) => {
            next.late.retain(|late| *late != call);
            let _ = store(variant, &mut next, call);
        }
        Action::Forget(call) => next.late.retain(|late| *late != call),
        Action::Charge(number) => {
            let Phase::Running { attempt } = next.request(number).phase else { unreachable!("it runs") };
            next.charges.push(Charge { attempt, by: number });
            next.marks.step_ran_again |= next.marks.began_after_step & (1 << number) != 0;
            next.request(number).phase =
                if variant.has_steps { Phase::Keeping { attempt } } else { Phase::Charged { attempt } };
        }
        Action::Finish(number) => {
            let (Phase::Running { attempt } | Phase::Charged { attempt }) = next.request(number).phase else {
                unreachable!("it runs")
            };
            next.marks.finished |= 1 << number;
            next.request(number).phase = Phase::Completing { attempt };
        }
        Action::DoNothing(number) => {
            let phase = next.request(number).phase;
            let (Phase::Running { attempt } | Phase::Charged { attempt }) = phase else { unreachable!("it runs") };
            // Another run or a finished step may have had its effect, so the key is not freed.
            let is_shared = next.marks.shared & (1 << number) != 0 && variant.without != Without::Sharing
                || matches!(phase, Phase::Charged { .. }) && variant.without != Without::StepsAtTheEnd;
            next.request(number).phase = Phase::GivingUp { attempt: if is_shared { attempt.max(2) } else { attempt } };
        }
        Action::Fail(number) => next.request(number).phase = Phase::Abandoning,
        Action::Renew(number) => {
            if !store(variant, &mut next, Call::Renew { token: number }) && variant.without != Without::Reclaiming {
                // Two calls, and between them anything may happen; but each of them is the same as here.
                let replaces = next.record.map(|record| record.token);
                let _ = claim(variant, &mut next, number, replaces);
                // In a transaction, a retry that was interrupted has done nothing.
                next.marks.shared |= u8::from(replaces.is_some() && !variant.is_transactional) << number;
            }
        }
        Action::LoseRecord => {
            next.forgets -= 1;
            next.record = None;
        }
        Action::EndLease => {
            next.lease_ends -= 1;
            next.record = next.record.map(|record| Record { state: State::Abandoned, ..record });
        }
        Action::Expire => {
            next.record = None;
            next.may_expire = false;
            next.expired = true;
        }
        Action::Crash(number, is_carried_out) => {
            next.crashes -= 1;
            let phase = next.request(number).phase;
            if is_carried_out {
                remember(&mut next, call_of(variant, number, phase).expect("it has sent a call"));
            }
            next.request(number).phase = Phase::Dead;
        }
    }
    next
}

/// Whether the layer renews the lease of a request in this phase.
fn is_renewed(phase: Phase) -> bool {
    matches!(
        phase,
        Phase::Running { .. }
            | Phase::Charged { .. }
            | Phase::Keeping { .. }
            | Phase::Completing { .. }
            | Phase::CompletionAnswered { .. }
            | Phase::Settling
            | Phase::Reclaiming { .. }
            | Phase::Kept
    )
}

/// The call that a request has sent and that was not carried out.
fn call_of(variant: &Variant, token: Number, phase: Phase) -> Option<Call> {
    match phase {
        Phase::Claiming { .. } if variant.without == Without::AtomicClaim => None,
        Phase::Claiming { replaces } => Some(Call::Claim { token, replaces }),
        Phase::Confirming { .. } => Some(Call::Renew { token }),
        Phase::Keeping { .. } => Some(Call::Keep { token }),
        Phase::Completing { attempt } if variant.is_transactional => Some(Call::Commit { token, attempt }),
        Phase::Completing { .. } | Phase::Settling => Some(Call::Complete { token }),
        Phase::FindingOut => Some(Call::Abandon { token }),
        Phase::GivingUp { attempt } => {
            let is_told = attempt > 1 && variant.without != Without::Memory;
            Some(if is_told { Call::Abandon { token } } else { Call::Release { token } })
        }
        Phase::Abandoning | Phase::HandingBack => Some(Call::Abandon { token }),
        Phase::GivingBack { is_takeover: true } => Some(Call::Abandon { token }),
        Phase::GivingBack { is_takeover: false } => Some(Call::Release { token }),
        _ => None,
    }
}

fn remember(world: &mut World, call: Call) {
    world.late.push(call);
    world.late.sort_unstable();
}

/// Carries out the call of a request, and notes what comes back.
fn carry_out(variant: &Variant, world: &mut World, number: Number) {
    let phase = world.request(number).phase;
    let next = match phase {
        Phase::Claiming { replaces: None } if variant.without == Without::AtomicClaim => match world.record {
            None => Phase::SawNothing,
            Some(record) => Phase::ClaimAnswered { outcome: Outcome::Existing(record), is_takeover: false },
        },
        Phase::SawNothing => {
            world.record = Some(Record { token: number, attempt: 1, state: State::InFlight, has_step: false });
            Phase::ClaimAnswered { outcome: Outcome::Acquired { attempt: 1 }, is_takeover: false }
        }
        Phase::Claiming { replaces } => {
            let outcome = claim(variant, world, number, replaces);
            Phase::ClaimAnswered { outcome, is_takeover: replaces.is_some() }
        }
        Phase::Reclaiming { replaces } => match claim(variant, world, number, replaces) {
            Outcome::Acquired { attempt } => Phase::Completing { attempt },
            Outcome::Existing(Record { token, attempt, .. }) if token == number => Phase::Completing { attempt },
            Outcome::Existing(Record { token, state: State::Abandoned, .. }) => {
                Phase::Reclaiming { replaces: Some(token) }
            }
            Outcome::Existing(Record { state: State::Completed { .. }, .. }) => {
                Phase::LookingUp { is_own_possible: true }
            }
            Outcome::Existing(Record { state: State::InFlight, .. }) => {
                let request = world.request(number);
                if request.given == Given::Nothing {
                    request.given = Given::Refusal;
                }
                Phase::Kept
            }
        },
        Phase::Kept => Phase::Reclaiming { replaces: None },
        Phase::LookingUp { .. } if world.request(number).given != Given::Nothing => Phase::Over,
        Phase::LookingUp { is_own_possible } => {
            world.request(number).given = match world.record.map(|record| record.state) {
                Some(State::Completed { answer }) => Given::Answer(answer),
                None if is_own_possible => Given::Unrecorded(number),
                Some(State::InFlight | State::Abandoned) | None => Given::Refusal,
            };
            Phase::Over
        }
        _ => {
            let call = call_of(variant, number, phase).expect("it has sent a call");
            let applied = store(variant, world, call);
            match phase {
                Phase::Confirming { attempt } => Phase::ConfirmAnswered { attempt, applied },
                Phase::Keeping { attempt } if applied => Phase::Charged { attempt },
                Phase::Keeping { .. } => Phase::Abandoning,
                Phase::Completing { attempt } => Phase::CompletionAnswered { attempt, applied },
                // If the write is lost, the commit may have happened.
                Phase::FindingOut if !applied => Phase::LookingUp { is_own_possible: false },
                Phase::Settling if !applied && variant.without != Without::Reclaiming => {
                    Phase::Reclaiming { replaces: None }
                }
                _ => {
                    let request = world.request(number);
                    if request.given == Given::Nothing {
                        request.given = Given::Refusal;
                    }
                    Phase::Over
                }
            }
        }
    };
    world.request(number).phase = next;
}

/// The answer of the store arrives.
fn deliver(variant: &Variant, world: &mut World, number: Number, is_late: bool) {
    let phase = world.request(number).phase;
    let next = match phase {
        Phase::ClaimAnswered { outcome: Outcome::Existing(record), .. } if record.token != number => {
            existing(variant, world, number, record, is_late)
        }
        Phase::ClaimAnswered { outcome: Outcome::Existing(Record { state: State::Abandoned, .. }), .. } => {
            Phase::Claiming { replaces: Some(number) }
        }
        Phase::ClaimAnswered {
            outcome: Outcome::Existing(Record { state: State::Completed { answer }, .. }), ..
        } => {
            world.request(number).given = Given::Answer(answer);
            Phase::Over
        }
        Phase::ClaimAnswered {
            outcome: Outcome::Acquired { attempt } | Outcome::Existing(Record { attempt, .. }),
            ..
        } => {
            if is_late && variant.without != Without::Confirmation {
                Phase::Confirming { attempt }
            } else {
                begin(variant, world, number, attempt)
            }
        }
        Phase::ConfirmAnswered { applied: false, .. } => Phase::Claiming { replaces: None },
        Phase::ConfirmAnswered { attempt, applied: true } if is_late => Phase::Confirming { attempt },
        Phase::ConfirmAnswered { attempt, applied: true } => begin(variant, world, number, attempt),
        Phase::CompletionAnswered { applied: true, .. } => {
            let request = world.request(number);
            if request.given == Given::Nothing {
                request.given = Given::Answer(number);
            }
            Phase::Over
        }
        Phase::CompletionAnswered { applied: false, .. } => {
            world.marks.somebody_lost = true;
            if variant.is_transactional || variant.without == Without::Reclaiming {
                Phase::LookingUp { is_own_possible: !variant.is_transactional }
            } else {
                Phase::Reclaiming { replaces: None }
            }
        }
        _ => unreachable!("nothing is on the way"),
    };
    world.request(number).phase = next;
}

fn begin(variant: &Variant, world: &mut World, number: Number, attempt: u8) -> Phase {
    if variant.is_one_process && runs(world, number) {
        if variant.without != Without::OwnRuns {
            return Phase::HandingBack;
        }
        world.marks.ran_beside = true;
    }
    world.marks.began_without_a_lease |= !world.has_lease(number);
    world.marks.began_untold |=
        attempt == 1 && !variant.is_transactional && !world.charges.is_empty() && !world.expired;
    world.marks.began_after_step |= u8::from(world.marks.step_is_kept) << number;
    // It reads the steps of earlier attempts.
    let own = world.record.filter(|record| record.token == number);
    if own.is_some_and(|record| record.has_step) { Phase::Charged { attempt } } else { Phase::Running { attempt } }
}

/// Whether another request is at work, or its response waits to be stored.
fn runs(world: &World, number: Number) -> bool {
    let others = world.requests.iter().enumerate().filter(|(other, _)| *other != usize::from(number));
    others.into_iter().any(|(_, request)| is_renewed(request.phase))
}

/// What a request does about a record that is another one's.
fn existing(variant: &Variant, world: &mut World, number: Number, record: Record, waits: bool) -> Phase {
    match record.state {
        State::Completed { answer } => {
            world.request(number).given = Given::Answer(answer);
            Phase::Over
        }
        State::InFlight if waits => Phase::Claiming { replaces: None },
        State::Abandoned if variant.policy == Policy::Rerun && !(variant.is_one_process && runs(world, number)) => {
            Phase::Claiming { replaces: Some(record.token) }
        }
        State::InFlight | State::Abandoned => {
            world.request(number).given = Given::Refusal;
            Phase::Over
        }
    }
}

/// The store fails a request: what it does then.
fn lose(variant: &Variant, world: &mut World, number: Number) {
    let phase = world.request(number).phase;
    let (given, next) = match phase {
        Phase::Claiming { replaces } => (Given::Refusal, Phase::GivingBack { is_takeover: replaces.is_some() }),
        Phase::ClaimAnswered { is_takeover, .. } => (Given::Refusal, Phase::GivingBack { is_takeover }),
        Phase::Confirming { attempt } => (Given::Refusal, Phase::GivingBack { is_takeover: attempt > 1 }),
        Phase::Completing { attempt } | Phase::CompletionAnswered { attempt, .. } if variant.is_transactional => {
            if variant.without == Without::FindingOut {
                (Given::Unrecorded(number), Phase::GivingUp { attempt })
            } else {
                (Given::Nothing, Phase::FindingOut)
            }
        }
        Phase::Completing { .. } | Phase::CompletionAnswered { .. } => (Given::Unrecorded(number), Phase::Settling),
        Phase::Keeping { .. } => (Given::Nothing, Phase::Abandoning),
        Phase::LookingUp { .. } => (Given::Unrecorded(number), Phase::Over),
        _ => unreachable!("no call can be lost"),
    };
    let request = world.request(number);
    request.given = given;
    request.phase = next;
}

/// The store carries out a claim.
fn claim(variant: &Variant, world: &mut World, token: Number, replaces: Option<Number>) -> Outcome {
    match world.record {
        None => {
            world.record = Some(Record { token, attempt: 1, state: State::InFlight, has_step: false });
            Outcome::Acquired { attempt: 1 }
        }
        Some(record) => {
            let may = match variant.without {
                Without::NamedTakeover => replaces.is_some(),
                _ => record.state == State::Abandoned && replaces == Some(record.token),
            };
            if !may {
                return Outcome::Existing(record);
            }
            world.marks.completed_was_changed |= matches!(record.state, State::Completed { .. });
            let attempt = record.attempt + 1;
            let has_step = record.has_step && variant.without != Without::StepsAfterTakeover;
            world.record = Some(Record { token, attempt, state: State::InFlight, has_step });
            Outcome::Acquired { attempt }
        }
    }
}

/// The store carries out a call, and says whether a fenced one was applied.
fn store(variant: &Variant, world: &mut World, call: Call) -> bool {
    if let Call::Claim { token, replaces } = call {
        let _ = claim(variant, world, token, replaces);
        return true;
    }
    let (Call::Claim { token, .. }
    | Call::Renew { token }
    | Call::Keep { token }
    | Call::Complete { token }
    | Call::Commit { token, .. }
    | Call::Release { token }
    | Call::Abandon { token }) = call;
    let Some(record) = world.record else {
        // Without fencing, the charge of a commit stands whatever became of the record.
        if let (Without::FencedCommit, Call::Commit { attempt, .. }) = (variant.without, call) {
            world.charges.push(Charge { attempt, by: token });
        }
        return false;
    };
    let is_fenced = match call {
        Call::Commit { .. } => !matches!(variant.without, Without::Fencing | Without::FencedCommit),
        _ => variant.without != Without::Fencing,
    };
    let is_own = record.token == token;
    if let State::Completed { .. } = record.state
        && (is_own || is_fenced)
    {
        // A completion may be repeated; nothing else touches what is completed.
        return is_own && matches!(call, Call::Complete { .. });
    }
    if !is_own && is_fenced {
        return false;
    }
    world.marks.completed_was_changed |= matches!(record.state, State::Completed { .. });
    world.record = match call {
        Call::Renew { .. } => Some(Record { state: State::InFlight, ..record }),
        Call::Keep { .. } => {
            world.marks.step_is_kept = true;
            Some(Record { state: State::InFlight, has_step: true, ..record })
        }
        Call::Abandon { .. } => Some(Record { state: State::Abandoned, ..record }),
        Call::Release { .. } => None,
        Call::Complete { .. } => Some(Record { state: State::Completed { answer: token }, ..record }),
        Call::Commit { attempt, .. } => {
            world.charges.push(Charge { attempt, by: token });
            Some(Record { state: State::Completed { answer: token }, ..record })
        }
        Call::Claim { .. } => unreachable!("claims are above"),
    };
    true
}
