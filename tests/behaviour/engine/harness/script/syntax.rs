//! Parses a whole script before it runs, and panics at anything that is not in the language.

use std::time::Duration;

use http::StatusCode;
use tower_idempotency::{
    Outcome,
    testing::{Fault, Operation},
};

/// Scripts are leaked, so that closures and tasks can copy their parts.
pub(super) type Block = &'static [Statement];
pub(super) type Name = &'static str;

/// The function that runs a script.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Entry {
    Handler,
    Recover,
    RecoverFrom,
}

#[derive(Clone, Copy)]
pub(super) enum Statement {
    Step(Name, Block),
    Item(Name, Block),
    Decide(Name, Block),
    Commit(Name, Block),
    CommitItem(Name, Block),
    Nested(Name, Block),
    Unpolled(Name),
    Skip(Name),
    Retract(Name),
    Read(Name),
    List,
    End(Stop),
    Try(Block),
    Do(Block),
    Join(Block),
    Spawn(Block),
    Sleep(Duration),
    Timeout(Duration, Block),
    SendTransaction,
    Arrive(Name),
    Crash,
    Retry(Block),
    Outage,
    FailAll(Operation),
    FailNext(Operation, Fault),
    Heal,
    LoseRecord,
    ClearHeader(Name),
}

/// Why a block ends early.
#[derive(Debug, Clone, Copy)]
pub(super) enum Stop {
    Error(StatusCode, Option<Outcome>),
    BusinessError,
    Unserializable,
    TooLarge,
}

pub(super) const FAILURE: Stop = Stop::Error(StatusCode::INTERNAL_SERVER_ERROR, None);

/// The closure that a statement is in, which decides whether it may `send`, and what it may `return`.
#[derive(Clone, Copy, PartialEq)]
enum Within {
    Work,
    Step,
    Commit,
}

pub(super) fn parse(script: &str) -> (Entry, Block) {
    let script = &*script.to_owned().leak();
    let (entry, text) = match split(script)[..] {
        [("recover", Some(body))] => (Entry::Recover, body),
        [("recover_from", Some(body))] => (Entry::RecoverFrom, body),
        _ => (Entry::Handler, script),
    };
    (entry, block(text, Within::Work))
}

/// Returns the words and the body of each statement.
fn split(text: &str) -> Vec<(&str, Option<&str>)> {
    let mut depth = 0;
    let is_end = |letter| {
        depth += i32::from(letter == '{') - i32::from(letter == '}');
        assert!(depth >= 0, "unbalanced braces in {text:?}");
        letter == ';' && depth == 0
    };
    let statements = text.split(is_end).map(str::trim).filter(|statement| !statement.is_empty());
    let parts = Vec::from_iter(statements.map(|statement| match statement.split_once('{') {
        Some((head, rest)) => {
            let body =
                rest.strip_suffix('}').unwrap_or_else(|| panic!("{statement:?} lacks a `}}`, or a `;` after it"));
            (head.trim(), Some(body))
        }
        None => (statement, None),
    }));
    assert!(depth == 0, "unbalanced braces in {text:?}");
    parts
}

fn block(text: &'static str, within: Within) -> Block {
    let parse = |(head, body): (Name, Option<Name>)| {
        let words = Vec::from_iter(head.split_whitespace());
        let statement = call(&words, body.unwrap_or_default()).or_else(|| match body {
            Some(body) => compound(&words, body, within),
            None => simple(&words, within),
        });
        statement.unwrap_or_else(|| panic!("unknown or misplaced statement {head:?}; see engine/harness/script.rs"))
    };
    Vec::from_iter(split(text).into_iter().map(parse)).leak()
}

fn call(words: &[Name], body: &'static str) -> Option<Statement> {
    Some(match *words {
        ["step", name] => Statement::Step(name, block(body, Within::Step)),
        ["item", name] => Statement::Item(name, block(body, Within::Step)),
        ["decide", name] => Statement::Decide(name, block(body, Within::Step)),
        ["commit", name] => Statement::Commit(name, block(body, Within::Commit)),
        ["commit_item", name] => Statement::CommitItem(name, block(body, Within::Commit)),
        ["once", key] => Statement::Nested(key, block(body, Within::Work)),
        _ => return None,
    })
}

fn compound(words: &[Name], body: &'static str, within: Within) -> Option<Statement> {
    Some(match *words {
        ["try"] => Statement::Try(block(body, within)),
        ["do"] => Statement::Do(block(body, within)),
        ["join"] => Statement::Join(block(body, within)),
        ["timeout", time] => Statement::Timeout(duration(time)?, block(body, within)),
        ["spawn"] => Statement::Spawn(block(body, Within::Work)),
        ["retry"] => Statement::Retry(block(body, Within::Work)),
        _ => return None,
    })
}

fn simple(words: &[Name], within: Within) -> Option<Statement> {
    Some(match *words {
        ["unpolled_once", key] => Statement::Unpolled(key),
        ["skip", name] => Statement::Skip(name),
        ["retract", name] => Statement::Retract(name),
        ["read", name] => Statement::Read(name),
        ["list"] => Statement::List,
        ["fail"] => Statement::End(FAILURE),
        ["respond", status] => Statement::End(Stop::Error(status.parse().ok()?, None)),
        ["respond", status, word] => Statement::End(Stop::Error(status.parse().ok()?, Some(outcome(word)?))),
        ["return", "business_error"] if within == Within::Commit => Statement::End(Stop::BusinessError),
        ["return", "unserializable"] if within == Within::Step => Statement::End(Stop::Unserializable),
        ["return", "too_large"] if within == Within::Step => Statement::End(Stop::TooLarge),
        ["sleep", time] => Statement::Sleep(duration(time)?),
        ["send"] if within == Within::Commit => Statement::SendTransaction,
        ["arrive", name] => Statement::Arrive(name),
        ["crash"] => Statement::Crash,
        ["store", ref event @ ..] => store_event(event)?,
        _ => return None,
    })
}

fn store_event(words: &[Name]) -> Option<Statement> {
    let next = |call, fault| Some(Statement::FailNext(operation(call)?, fault));
    match *words {
        ["is", "down"] => Some(Statement::Outage),
        ["fails", "every", call] => operation(call).map(Statement::FailAll),
        ["heals"] => Some(Statement::Heal),
        ["fails", "next", call] => next(call, Fault::BeforeEffect),
        ["hangs", "on", "next", call] => next(call, Fault::HangBefore),
        ["delays", "next", call, "by", time] => next(call, Fault::DelayBefore(duration(time)?)),
        ["loses", "reply", "to", "next", call] => next(call, Fault::AfterEffect),
        ["delays", "reply", "to", "next", call, "by", time] => next(call, Fault::DelayAfter(duration(time)?)),
        ["loses", "record"] => Some(Statement::LoseRecord),
        ["clears", "header", name] => Some(Statement::ClearHeader(name)),
        _ => None,
    }
}

fn operation(word: &str) -> Option<Operation> {
    match word {
        "renew" => Some(Operation::Renew),
        "complete" => Some(Operation::Complete),
        "lookup" => Some(Operation::Lookup),
        _ => None,
    }
}

fn outcome(word: &str) -> Option<Outcome> {
    [Outcome::Done, Outcome::NothingDone, Outcome::Interrupted].into_iter().find(|it| format!("{it:?}") == word)
}

fn duration(word: &str) -> Option<Duration> {
    humantime::parse_duration(word).ok()
}
