//! Generates and prints the body of a handler. Every attempt runs the same program.

use std::fmt;

use crate::dice::Dice;

#[derive(Debug, Default)]
pub(crate) struct Program {
    pub(crate) nodes: Vec<Node>,
    pub(crate) nested_keys: Vec<String>,
    /// The nested keys that the handler forgets as a clean-up if it fails.
    pub(crate) cleaned_up: Vec<String>,
    /// Whether the handler may call a step, an item or a commit.
    pub(crate) has_steps: bool,
}

#[derive(Debug)]
pub(crate) enum Node {
    Call(Call),
    Join(Vec<Node>, Vec<Node>),
    /// A write in the run's transaction, if it has one.
    Write(String),
}

#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) name: String,
    pub(crate) kind: Kind,
    pub(crate) work: Work,
    pub(crate) reaction: Reaction,
    /// What an enclosing step or item runs in place of `work`.
    pub(crate) inner: Vec<Node>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A call of a gateway outside of any step.
    Bare,
    Decision,
    Step,
    /// A step that is dropped after half a second.
    StepWithTimeout,
    Commit,
    CommitWithBusinessError,
    Item,
    EnclosingStep,
    EnclosingItem,
    Nested {
        start: Start,
        is_resumable: bool,
    },
}

/// How the future of a nested `Once` is run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Start {
    Await,
    SpawnAndAwait,
    Spawn,
    /// The spawned task calls `run` itself, and nobody awaits it.
    RunInTask,
}

/// How another service behaves.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Work {
    pub(crate) millis: u64,
    /// Bit `n` says whether call number `n` fails. The last bit also applies to all later calls.
    pub(crate) failures: u8,
    pub(crate) panics: bool,
}

/// What the handler does if a call fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reaction {
    Propagate,
    Ignore,
    Skip,
    Retract,
    Repeat,
    /// Calls another step, such as a refund.
    FallBack,
}

struct Generator<'a, 'b> {
    dice: &'a mut Dice<'b>,
    has_nested_runs: bool,
    program: Program,
}

impl Program {
    pub(crate) fn generate(dice: &mut Dice<'_>) -> Self {
        let has_nested_runs = dice.chance(40);
        let mut generator = Generator { dice, has_nested_runs, program: Self::default() };
        let nodes = generator.nodes("s", false);
        Self { nodes, ..generator.program }
    }
}

impl Generator<'_, '_> {
    /// Each node is named after its path, so the length of a name is its depth.
    fn nodes(&mut self, path: &str, is_in_item: bool) -> Vec<Node> {
        (0..=self.dice.below(3)).map(|index| self.node(format!("{path}{index}"), is_in_item)).collect()
    }

    fn node(&mut self, name: String, is_in_item: bool) -> Node {
        let mut inner = Vec::new();
        let kind = match self.dice.below(if name.len() < 4 { 19 } else { 14 }) {
            0..=3 if self.has_nested_runs => self.nested(&name),
            0..=5 => Kind::Step,
            6 => Kind::Decision,
            7 | 8 => Kind::Commit,
            9 => Kind::CommitWithBusinessError,
            10 => Kind::StepWithTimeout,
            11 => Kind::Item,
            12 => Kind::Bare,
            13 => return Node::Write(name),
            14 => {
                let left = self.nodes(&format!("{name}l"), is_in_item);
                let right = self.nodes(&format!("{name}r"), is_in_item);
                return Node::Join(left, if self.dice.allows("join") { right } else { Vec::new() });
            }
            15 => {
                inner = self.nodes(&name, is_in_item);
                Kind::EnclosingStep
            }
            _ => {
                inner = self.nodes(&name, true);
                Kind::EnclosingItem
            }
        };
        let mut work = Work {
            millis: self.dice.pick(&[1, 3, 10, 70, 900, 14_000]),
            failures: self.dice.maybe(35, &[0b1, 0b1, 0b10, 0b11, 0xFF]).unwrap_or(0),
            panics: self.dice.chance(10),
        };
        let is_plain_once = matches!(kind, Kind::Nested { is_resumable: false, .. });
        if is_plain_once && work.failures != 0 && !self.dice.allows("failure of a plain nested run") {
            work.failures = 0;
        }
        let reaction = self.reaction(is_in_item);
        let is_step = !matches!(kind, Kind::Bare | Kind::Decision | Kind::Nested { .. });
        self.program.has_steps |= is_step || reaction == Reaction::FallBack;
        Node::Call(Call { name, kind, work, reaction, inner })
    }

    fn nested(&mut self, name: &str) -> Kind {
        let starts = [Start::Await, Start::Await, Start::Await, Start::SpawnAndAwait, Start::Spawn, Start::RunInTask];
        let start = match self.dice.pick(&starts) {
            Start::Spawn if !self.dice.allows("spawned run that nobody awaits") => Start::RunInTask,
            Start::SpawnAndAwait if !self.dice.allows("spawned run that is awaited") => Start::Await,
            start => start,
        };
        let is_resumable = self.dice.chance(50);
        if self.dice.chance(25) && self.dice.allows("forget of a nested key") {
            self.program.cleaned_up.push(name.to_owned());
        }
        self.program.nested_keys.push(name.to_owned());
        if self.dice.allows("nested run") { Kind::Nested { start, is_resumable } } else { Kind::Bare }
    }

    fn reaction(&mut self, is_in_item: bool) -> Reaction {
        let reactions = [Reaction::Ignore, Reaction::Skip, Reaction::Retract, Reaction::Repeat, Reaction::FallBack];
        let feature = if is_in_item { "ignored failure in an item" } else { "ignored failure" };
        match self.dice.maybe(55, &reactions) {
            Some(Reaction::Ignore | Reaction::FallBack) if !self.dice.allows(feature) => Reaction::Propagate,
            reaction => reaction.unwrap_or(Reaction::Propagate),
        }
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        print(f, &self.nodes, "    ")?;
        self.cleaned_up.iter().try_for_each(|key| writeln!(f, "    after an error, forget {key}"))
    }
}

fn print(f: &mut fmt::Formatter<'_>, nodes: &[Node], indent: &str) -> fmt::Result {
    let deeper = format!("{indent}    ");
    for node in nodes {
        match node {
            Node::Call(Call { name, kind, work, reaction, inner }) if inner.is_empty() => {
                writeln!(f, "{indent}{name}: {kind:?}, {reaction:?} if it fails, {work:?}")?;
            }
            Node::Call(Call { name, kind, reaction, inner, .. }) => {
                writeln!(f, "{indent}{name}: {kind:?}, {reaction:?} if it fails, around:")?;
                print(f, inner, &deeper)?;
            }
            Node::Join(left, right) => {
                writeln!(f, "{indent}join:")?;
                print(f, left, &deeper)?;
                writeln!(f, "{indent}with:")?;
                print(f, right, &deeper)?;
            }
            Node::Write(row) => writeln!(f, "{indent}{row}: Write")?,
        }
    }
    Ok(())
}
