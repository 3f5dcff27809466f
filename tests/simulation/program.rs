//! Generates and prints handlers. Each attempt runs the same program, but meets different random failures.

use std::{fmt, sync::Arc};

use fastrand::Rng;

use super::sale::{Booking, Sale};

/// The length of a long loop. A receipt names at most four other calls, and saves at most four decisions.
pub(super) const LINES: usize = 6;

/// What the place where a program runs allows.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shape {
    /// Whether time is paused, so a program can sleep and drop its futures at the same moment in each repetition.
    pub(crate) has_clock: bool,
    /// Whether the transaction of a run blocks the store, so a correct handler begins it after its steps.
    pub(crate) writes_last: bool,
    /// Whether a handler reads in decisions, has its effects in steps and commits, and passes their errors on.
    pub(crate) is_resumable: bool,
}

#[derive(Debug)]
pub(crate) struct Program {
    pub(crate) has_transaction: bool,
    pub(crate) has_mistake: bool,
    pub(crate) is_resumable: bool,
    pub(super) root: Node,
}

#[derive(Debug)]
pub(super) enum Node {
    /// A step that calls a gateway.
    Step(String),
    /// A call of a gateway outside of any step.
    Effect,
    Sleep,
    /// A transaction of the application with a receipt, and how often it is tried within its closure.
    Commit(String, u8),
    /// A write in the transaction of the run.
    Write(Line),
    /// Writes on one borrowed connection, which go on after a failure.
    Batch(Vec<Line>),
    /// A step or an item around other nodes, which may write.
    Around(Enclosure, String, Box<Node>),
    /// A loop over the items that are still open, in any order.
    Items(String),
    /// The same, and it goes on after an item has failed.
    AllItems(String),
    /// A loop with a receipt for each item.
    CommitItems(String),
    /// A long loop whose calls fail alike.
    Payouts(String, Payouts),
    /// A long loop of decisions, and a commit that depends on them.
    Decisions(String),
    /// A step that is left out if it is known to be done.
    Skippable(String),
    /// A decision that takes a while to read, and may refuse.
    Decision(String),
    /// A step whose result chooses the path.
    Branch(String, Box<[Node; 2]>),
    /// The same with a decision.
    Choice(String, Box<[Node; 2]>),
    Sequence(Vec<Node>),
    Join(Box<[Node; 2]>),
    TryJoin(Box<[Node; 2]>),
    /// A node that is tried twice, each time with a time limit.
    Timeout(Box<Node>),
    /// Work under another key, through `Once`.
    Nested(String, Arc<Program>),
    /// A node whose failure is not simply propagated.
    React(Reaction, String, Box<Node>),
    Mistake(Mistake, String),
    /// A whole handler, whose oracle is its gateway's ledger.
    Sale(Sale),
}

#[derive(Debug)]
pub(crate) struct Line {
    pub(crate) row: String,
    pub(crate) has_savepoint: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Payouts {
    pub(super) mails: Mails,
    /// Whether each line has a commit, after whose failure the loop continues. Otherwise one commit follows the loop.
    pub(super) books_each: bool,
}

/// What a retry does with the optional call of each payout.
#[derive(Debug, Clone, Copy)]
pub(super) enum Mails {
    Repeated,
    Skipped,
    /// Each call is inside an item, which the retry replays without entering it.
    Omitted,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Enclosure {
    Step,
    Item,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Reaction {
    Ignore,
    Retry,
    /// Refunds, and responds with a final error.
    Compensate,
    PayAnotherWay,
    /// Says before the call that the work can do without it.
    SkipBefore,
    SkipAfter,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Mistake {
    /// Two calls with one name, each in an enclosure of its own or in none.
    NameTwice { within: Option<Enclosure>, is_receipt: bool },
    /// Uses the transaction of the run within `commit_once`.
    WriteInReceipt,
    /// Uses it within a nested `Once`, or within a step of that.
    WriteInOnce { has_transaction: bool, has_step: bool },
}

impl Mails {
    pub(super) const ALL: [Self; 3] = [Self::Repeated, Self::Skipped, Self::Omitted];
}

impl Program {
    pub(crate) fn generate(rng: &mut Rng, shape: Shape) -> Self {
        let is_resumable = shape.is_resumable;
        if rng.u8(..5) < 2 {
            let sale = if is_resumable { Sale::generate(rng).into_resumable(rng) } else { Sale::generate(rng) };
            let has_transaction = sale.booking == Booking::Transaction;
            return Self {
                has_transaction,
                has_mistake: false,
                is_resumable,
                root: Node::Sequence(vec![Node::Sale(sale)]),
            };
        }
        let has_transaction = rng.u8(..5) < 3 && !is_resumable;
        let mut generator = Generator { rng, shape, has_transaction };
        let (mut nodes, before_writes) = generator.body("");
        let has_mistake = generator.rng.u8(..6) == 0 && !is_resumable;
        if has_mistake {
            let mistake = generator.mistake();
            nodes.insert(generator.rng.usize(..=before_writes), mistake);
        } else if generator.rng.u8(..3) == 0 {
            // Mostly the first node, because a loop shows little unless several attempts reach it.
            let position = if generator.rng.u8(..3) == 0 { before_writes - 1 } else { 0 };
            nodes[position] = generator.long_loop();
        }
        Self { has_transaction, has_mistake, is_resumable, root: Node::Sequence(nodes) }
    }

    pub(super) fn has_long_loop(&self) -> bool {
        self.root.has_long_loop()
    }

    pub(crate) fn sale(&self) -> Option<&Sale> {
        if let [Node::Sale(sale)] = self.root.children() { Some(sale) } else { None }
    }
}

/// Each node is named after its path, so the length of a name is its depth.
struct Generator<'a> {
    rng: &'a mut Rng,
    shape: Shape,
    has_transaction: bool,
}

impl Generator<'_> {
    /// Returns the nodes of a handler, and how many of them come before the final writes.
    fn body(&mut self, name: &str) -> (Vec<Node>, usize) {
        let length = self.rng.usize(1..if name.is_empty() { 4 } else { 3 });
        let mut nodes: Vec<_> = (0..length).map(|index| self.node(format!("{name}{index}"))).collect();
        let writes = if self.has_transaction { self.rng.usize(..3) } else { 0 };
        for index in length..length + writes {
            let name = format!("{name}{index}");
            nodes.push(if index == length && self.rng.u8(..3) == 0 {
                Node::Around(self.enclosure(), name.clone(), Box::new(self.write(format!("{name}0"))))
            } else {
                self.write(name)
            });
        }
        (nodes, length)
    }

    fn node(&mut self, name: String) -> Node {
        let Shape { has_clock, writes_last, is_resumable } = self.shape;
        let kind = self.rng.u8(..if name.len() < 3 { 18 } else { 12 });
        let pair = |this: &mut Self| Box::new([0, 1].map(|index| this.node(format!("{name}{index}"))));
        match kind {
            0 if is_resumable => Node::Step(name),
            0 => Node::Effect,
            1 if has_clock => Node::Sleep,
            2 | 3 if self.has_transaction && !writes_last => self.write(name),
            1..=7 => {
                let call = self.call(name.clone());
                self.react(name, call)
            }
            8 if is_resumable && self.rng.bool() => Node::AllItems(name),
            8 => Node::Items(name),
            9 => Node::CommitItems(name),
            10 if has_clock => Node::Timeout(Box::new(self.call(name))),
            10 | 11 => Node::Skippable(name),
            12 => Node::Around(self.enclosure(), name.clone(), Box::new(self.node(format!("{name}0")))),
            13 => Node::Branch(name.clone(), pair(self)),
            14 if has_clock => Node::TryJoin(pair(self)),
            14 | 15 => Node::Join(pair(self)),
            16 => Node::Sequence(Vec::from(*pair(self))),
            _ if is_resumable && self.rng.bool() => Node::Choice(name.clone(), pair(self)),
            _ => {
                let has_transaction = self.rng.bool() && !is_resumable;
                let (nodes, _) = Generator { rng: self.rng, shape: self.shape, has_transaction }.body(&name);
                let program =
                    Program { has_transaction, has_mistake: false, is_resumable, root: Node::Sequence(nodes) };
                let nested = Node::Nested(name.clone(), Arc::new(program));
                if self.rng.u8(..3) == 0 { Node::React(Reaction::Retry, name, Box::new(nested)) } else { nested }
            }
        }
    }

    fn long_loop(&mut self) -> Node {
        let name = "l0".to_owned();
        let node = if self.shape.is_resumable && self.rng.u8(..4) == 0 {
            Node::Decisions(name)
        } else {
            Node::Payouts(name, Payouts { mails: self.rng.choice(Mails::ALL).unwrap(), books_each: self.rng.bool() })
        };
        match self.rng.u8(..6) {
            0 => Node::Around(self.enclosure(), "l".to_owned(), Box::new(node)),
            1 => Node::Join(Box::new([node, self.node("l1".to_owned())])),
            _ => node,
        }
    }

    fn call(&mut self, name: String) -> Node {
        match self.rng.u8(..6) {
            0 | 1 => Node::Step(name),
            2 => Node::Commit(name, 2),
            3 if self.shape.is_resumable => Node::Decision(name),
            _ => Node::Commit(name, 1),
        }
    }

    fn write(&mut self, name: String) -> Node {
        let is_batch = self.rng.u8(..3) == 0;
        let mut line = |row| Line { row, has_savepoint: self.rng.u8(..5) < 2 };
        if is_batch {
            return Node::Batch(["a", "b", "c", "d"].map(|letter| line(format!("{name}{letter}"))).into());
        }
        let write = Node::Write(line(name.clone()));
        self.react(name, write)
    }

    /// Only single calls get a reaction. A handler that ignores the failure of a sequence would begin the rest of it
    /// after later steps, which the engine takes for a renamed step.
    fn react(&mut self, name: String, node: Node) -> Node {
        let reactions = [Reaction::Ignore, Reaction::Retry, Reaction::Compensate, Reaction::PayAnotherWay];
        let resumable = [Reaction::SkipBefore, Reaction::Retry, Reaction::SkipAfter];
        match if self.shape.is_resumable { &resumable[..] } else { &reactions }.get(self.rng.usize(..6)) {
            Some(reaction) => Node::React(*reaction, name, Box::new(node)),
            None => node,
        }
    }

    fn enclosure(&mut self) -> Enclosure {
        if self.rng.bool() { Enclosure::Step } else { Enclosure::Item }
    }

    fn mistake(&mut self) -> Node {
        let mistake = match self.rng.u8(..5) {
            0 | 1 if self.has_transaction => Mistake::WriteInReceipt,
            2 | 3 if self.has_transaction => {
                Mistake::WriteInOnce { has_transaction: self.rng.bool(), has_step: self.rng.bool() }
            }
            _ => {
                let within = (self.rng.u8(..4) > 0).then(|| self.enclosure());
                Mistake::NameTwice { within, is_receipt: self.rng.bool() }
            }
        };
        let node = Node::Mistake(mistake, "m".to_owned());
        if self.rng.u8(..4) == 0 { Node::React(Reaction::Ignore, "m".to_owned(), Box::new(node)) } else { node }
    }
}

impl Node {
    /// Returns whether this may use the transaction of its run.
    pub(super) fn may_write(&self) -> bool {
        matches!(self, Self::Write(_) | Self::Batch(_))
            || !matches!(self, Self::Nested(..)) && self.children().iter().any(Self::may_write)
    }

    fn has_long_loop(&self) -> bool {
        matches!(self, Self::Payouts(..) | Self::Decisions(_)) || self.children().iter().any(Self::has_long_loop)
    }

    fn children(&self) -> &[Self] {
        match self {
            Self::Around(.., node) | Self::Timeout(node) | Self::React(.., node) => std::slice::from_ref(node),
            Self::Branch(_, pair) | Self::Choice(_, pair) | Self::Join(pair) | Self::TryJoin(pair) => &**pair,
            Self::Sequence(nodes) => nodes,
            Self::Nested(_, program) => program.root.children(),
            _ => &[],
        }
    }

    fn print(&self, f: &mut fmt::Formatter<'_>, depth: usize) -> fmt::Result {
        let text = match self {
            Self::Step(name) => format!("step {name}"),
            Self::Effect => "call a gateway outside of a step".to_owned(),
            Self::Sleep => "sleep".to_owned(),
            Self::Commit(name, 1) => format!("commit_once {name}"),
            Self::Commit(name, tries) => format!("commit_once {name}, with {tries} tries in its closure"),
            Self::Write(line) => format!("write {line}"),
            Self::Batch(lines) => {
                let lines: Vec<_> = lines.iter().map(Line::to_string).collect();
                format!("on one connection, ignoring failures, write {}", lines.join(", "))
            }
            Self::Around(enclosure, name, _) => format!("within {enclosure:?} {name}:"),
            Self::Items(name) => format!("item for each of {name}a to {name}c that is open"),
            Self::AllItems(name) => format!("item for each of {name}a to {name}c that is open, even after a failure"),
            Self::Decision(name) => format!("decision {name}"),
            Self::CommitItems(name) => format!("commit_item for each of {name}a to {name}c that is open"),
            Self::Payouts(name, payouts) => format!("loop {name} of {LINES} {payouts:?}"),
            Self::Decisions(name) => format!("loop {name} of {LINES} decisions, and commit_once {name}w"),
            Self::Skippable(name) => format!("step {name}, skipped if it is done"),
            Self::Branch(name, _) => format!("step {name} chooses one of:"),
            Self::Choice(name, _) => format!("decision {name} chooses one of:"),
            Self::Sequence(_) => "in sequence:".to_owned(),
            Self::Join(_) => "join:".to_owned(),
            Self::TryJoin(_) => "try_join:".to_owned(),
            Self::Timeout(_) => "try twice, with a timeout:".to_owned(),
            Self::Nested(key, program) if program.has_transaction => format!("within a transactional Once {key}:"),
            Self::Nested(key, _) => format!("within a Once {key}:"),
            Self::React(reaction, ..) => format!("{reaction:?} if this fails:"),
            Self::Mistake(mistake, name) => format!("mistake {name}: {mistake:?}"),
            Self::Sale(sale) => format!("{sale:?}"),
        };
        writeln!(f, "{:1$}{text}", "", 4 * depth)?;
        self.children().iter().try_for_each(|node| node.print(f, depth + 1))
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.row, if self.has_savepoint { " in a savepoint" } else { "" })
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.root.children().iter().try_for_each(|node| node.print(f, 1))
    }
}
