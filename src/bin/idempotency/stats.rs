//! The `stats` command, which counts the records by their state, and the keys that need an operator.
//!
//! One pass over the store's listing yields both counts. A summary does not show whether its key is
//! [blocked](../../../ARCHITECTURE.md#glossary) or half done, so each abandoned record also gets a [`Diagnosis`].

use std::io;

use serde_json::{Value, json};
use tower_idempotency::{
    listing::{self, Counter},
    store::{Filter, Inspect, Stats, Summary},
};

use crate::{
    details::DetailsReader,
    failure::Failure,
    half_done::Diagnosis,
    list::{is_abandoned, is_server_error, selection_filter},
    options::{Options, Selection, Status},
    output::{Output, format_duration, print_error},
    progress::Progress,
    quote,
    records::PAGE_SIZE,
    store, summary,
};

/// The result of one pass over the selected records.
struct Counts {
    states: Stats,
    problems: ProblemCounts,
}

/// The numbers of keys that need an operator.
#[derive(Default)]
struct ProblemCounts {
    blocked: u64,
    half_done: u64,
    stuck: u64,
    server_errors: u64,
    /// Whether a lookup has failed, which leaves `blocked` and `half_done` unknown. A Redis user with read-only access
    /// can list records, but cannot look them up.
    has_lookup_failed: bool,
}

/// One kind of key that needs an operator, as it is printed.
struct Problem {
    name: &'static str,
    /// The number of keys, or `None` if they could not be counted.
    count: Option<u64>,
    /// The flag with which `list` finds these keys.
    list_flag: &'static str,
    /// A shell comment that follows the suggested `list` command.
    comment: &'static str,
}

/// Counts the selected records, and prints the counts.
pub(crate) async fn stats(options: &Options, selection: &Selection, output: &mut Output) -> Result<(), Failure> {
    let backend = store::open(options).await?;
    let filter = selection_filter(selection, &backend)?;
    let counts = count(&*backend.store, &filter).await?;
    let problems = counts.problems.describe(selection);

    if output.is_json() {
        let document = document(&*backend.store, &filter, counts.states, &problems).await;
        output.print_json(&document)?;
    } else {
        print_states(output, &counts.states)?;
        print_problems(output, &problems, &location_flags(options, selection))?;
    }
    Ok(())
}

async fn count(store: &dyn Inspect, filter: &Filter) -> Result<Counts, Failure> {
    let mut states = Counter::default();
    let mut problems = ProblemCounts::default();
    let mut progress = Progress::start();
    let mut records = 0_u64;
    let mut cursor = None;

    loop {
        let page = store.list(filter, cursor.as_ref(), PAGE_SIZE).await?;
        states.add(&page);

        for summary in &page.records {
            records += 1;
            problems.add_summary(summary);
            if is_abandoned(summary) && !problems.has_lookup_failed {
                problems.add_diagnosis(Diagnosis::look_up(store, summary, filter).await);
                progress.count_key();
                progress.print_if_due(format_args!("{records} records are counted"));
            }
        }

        cursor = page.next;
        if cursor.is_none() {
            return Ok(Counts { states: states.finish(), problems });
        }
        progress.print_if_due(format_args!("{records} records are counted"));
    }
}

impl ProblemCounts {
    /// Counts the problems that a summary shows without a lookup.
    fn add_summary(&mut self, summary: &Summary) {
        if is_server_error(summary) {
            self.server_errors += 1;
        }
        if listing::stuck(summary).is_some() {
            self.stuck += 1;
        }
    }

    /// Counts the problems that a lookup has found, or warns that the lookup has failed.
    fn add_diagnosis(&mut self, diagnosis: Result<Diagnosis, Failure>) {
        let Ok(diagnosis) = diagnosis else {
            self.has_lookup_failed = true;
            print_error("warning: a lookup has failed, so the blocked and the half done keys are not counted");
            return;
        };

        if diagnosis.blocked.is_some() {
            self.blocked += 1;
        }
        if diagnosis.half_done.is_some() {
            self.half_done += 1;
        }
    }

    /// Prepares the counts for printing. A count is unknown, and not zero, if `selection` has excluded its records.
    fn describe(&self, selection: &Selection) -> [Problem; 4] {
        let is_selected = |status| selection.status.is_empty() || selection.status.contains(&status);
        let has_diagnoses = is_selected(Status::Abandoned) && !self.has_lookup_failed;
        [
            Problem {
                name: "blocked",
                count: has_diagnoses.then_some(self.blocked),
                list_flag: "--blocked",
                comment: "",
            },
            Problem {
                name: "half done",
                count: has_diagnoses.then_some(self.half_done),
                list_flag: "--half-done",
                comment: "",
            },
            Problem {
                name: "stuck",
                count: is_selected(Status::Abandoned).then_some(self.stuck),
                list_flag: "--half-done",
                comment: "  # they also count as half done",
            },
            Problem {
                name: "server errors",
                count: is_selected(Status::Completed).then_some(self.server_errors),
                list_flag: "--server-errors",
                comment: "",
            },
        ]
    }
}

/// Formats the counts as a JSON object. This looks up the oldest abandoned record, for its expiry and its attempt ID.
async fn document(store: &dyn Inspect, filter: &Filter, states: Stats, problems: &[Problem]) -> Value {
    let mut document = json!({
        "in_flight": states.in_flight,
        "abandoned": states.abandoned,
        "completed": states.completed,
        "expired": states.expired,
        "unreadable": states.unreadable,
        "response_bytes": states.response_bytes,
        "oldest_in_flight": states.oldest_in_flight.as_ref().map(|oldest| summary::document(oldest, None)),
        "oldest_abandoned": null,
    });

    if let Some(mut oldest) = states.oldest_abandoned {
        let attempt_id = DetailsReader::new(store, filter).refine(&mut oldest).await;
        document["oldest_abandoned"] = summary::document(&oldest, attempt_id);
    }
    for problem in problems {
        document[problem.name.replace(' ', "_")] = problem.count.into();
    }
    document
}

/// Prints one line for each state of a record. Expired and unreadable records get a line only if there are any.
fn print_states(output: &mut Output, states: &Stats) -> io::Result<()> {
    let response_bytes = states.response_bytes.map_or(String::new(), |bytes| format!("{bytes} bytes of responses"));

    print_state(output, "in flight", states.in_flight, &describe_oldest(states.oldest_in_flight.as_ref()))?;
    print_state(output, "abandoned", states.abandoned, &describe_oldest(states.oldest_abandoned.as_ref()))?;
    print_state(output, "completed", states.completed, &response_bytes)?;
    if states.expired > 0 {
        print_state(output, "expired", states.expired, "removed by the next purge")?;
    }
    if states.unreadable > 0 {
        print_state(output, "unreadable", states.unreadable, "damaged, or written by another program")?;
    }
    Ok(())
}

fn print_state(output: &mut Output, name: &str, count: u64, note: &str) -> io::Result<()> {
    let note = if count > 0 { note } else { "" };
    output.print_line(&format!("{name:<10} {count:>10}  {note}"))
}

fn describe_oldest(oldest: Option<&Summary>) -> String {
    let Some(oldest) = oldest else { return String::new() };
    let age = oldest.known_age().map_or(String::new(), |age| format!(", {} old", format_duration(age)));
    format!("oldest: {} in scope {}{age}", quote::key(&oldest.key), quote::scope(oldest.scope.as_ref()))
}

/// Prints one line for each kind of problem, with the command that lists the affected keys.
fn print_problems(output: &mut Output, problems: &[Problem], location_flags: &str) -> io::Result<()> {
    output.print_line("\nfor an operator:")?;
    for Problem { name, count, list_flag, comment } in problems {
        let command = match count {
            Some(0) => String::new(),
            _ => format!("idempotency list {list_flag}{location_flags}{comment}"),
        };
        let count = count.map_or("unknown".to_owned(), |count| count.to_string());
        output.print_line(&format!("{name:<13} {count:>7}  {command}"))?;
    }
    Ok(())
}

/// Returns the flags that a suggested command needs to read the same table and scope, each with a leading space.
fn location_flags(options: &Options, selection: &Selection) -> String {
    let flags = [
        ("table", &options.table),
        ("schema", &options.schema),
        ("prefix", &options.prefix),
        ("scope", &selection.scope),
    ];

    let mut text = String::new();
    for (name, value) in flags {
        if let Some(value) = value {
            text.push_str(&format!(" --{name} {}", quote::word(value)));
        }
    }
    text
}
