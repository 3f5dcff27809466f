//! Generates a scenario: a service, its handler, and a script of what happens to that service.

use std::{fmt, time::Duration};

use crate::{
    client::Request,
    dice::Dice,
    operator::Command,
    program::Program,
    response::Reply,
    service::{Front, Setup},
    store::Outage,
};

/// The pauses between the events of a script, in milliseconds. The last two are longer than a lease and than the delay
/// of a recovery.
const PAUSES: [u64; 6] = [1, 37, 1_111, 41_003, 41_003, 400_007];

#[derive(Debug)]
pub(crate) struct Scenario {
    pub(crate) setup: Setup,
    /// Empty for a handler that uses only the middleware.
    pub(crate) program: Program,
    /// The responses of the first runs whose program succeeds. Later runs respond with 201.
    pub(crate) replies: [Reply; 2],
    /// The status that the handler gives to a failed call.
    pub(crate) failure_status: u16,
    /// Each event is followed by a pause.
    pub(crate) script: Vec<(Event, Duration)>,
    /// Whether the handler may respond with an error of the server. Otherwise it responds with 402.
    pub(crate) has_server_errors: bool,
}

#[derive(Debug)]
pub(crate) enum Event {
    Send(Request),
    Outage(Outage),
    /// The process dies, and another one starts.
    Crash,
    Command(Command),
    Hours(u64),
    Nothing,
}

impl Scenario {
    pub(crate) fn generate(dice: &mut Dice<'_>) -> Self {
        let mut setup = Setup::generate(dice);
        let program = if dice.chance(55) { Program::generate(dice) } else { Program::default() };
        setup.adapt_to(&program, dice);
        let replies = [(); 2].map(|()| Reply::generate(dice, setup.front == Front::Grpc));
        let replies =
            replies.map(|it| if !it.breaks_off() || dice.allows("run that breaks off") { it } else { Reply::of(201) });
        let failure_status = dice.pick(&[502, 502, 502, 402, 422, 201]);
        let usual = Request::generate(dice, setup.front);
        let mut script = Vec::new();
        for number in 0..4 {
            let disturbance = disturbance(dice, &program, number == 0);
            script.push((disturbance, Duration::from_millis(1)));
            let request = usual.vary(dice, setup.front, number);
            script.push((Event::Send(request), Duration::from_millis(dice.pick(&PAUSES))));
        }
        let has_server_errors =
            !program.has_steps || !setup.has_bare_layer() || dice.allows("server error after a step");
        Self { setup, program, replies, failure_status, script, has_server_errors }
    }
}

fn disturbance(dice: &mut Dice<'_>, program: &Program, is_first: bool) -> Event {
    let (feature, event) = match dice.below(20) {
        0..=2 => ("store outage", Event::Outage(Outage::generate(dice))),
        _ if is_first => return Event::Nothing,
        3 | 4 => ("crash", Event::Crash),
        5..=7 => ("operator", Event::Command(Command::generate(dice))),
        8 | 9 => ("retry after hours", Event::Hours(dice.pick(&[2, 26, 26, 200]))),
        10..=12 if !program.nested_keys.is_empty() => {
            ("forget of a nested key", Event::Command(Command::ForgetNested(dice.pick(&program.nested_keys))))
        }
        _ => return Event::Nothing,
    };
    if dice.allows(feature) { event } else { Event::Nothing }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:?}\nthe handler:\n{}", self.setup, self.program)?;
        writeln!(f, "it responds to a failure with {}, and otherwise with:", self.failure_status)?;
        self.replies.iter().try_for_each(|reply| writeln!(f, "    {reply:?}"))?;
        writeln!(f, "the script:")?;
        let mut events = self.script.iter().enumerate().filter(|(_, (event, _))| !matches!(event, Event::Nothing));
        events.try_for_each(|(number, (event, pause))| writeln!(f, "    {number}: {event:?}, then {pause:?}"))
    }
}
