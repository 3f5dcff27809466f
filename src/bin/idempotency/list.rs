//! The `list` command, which prints one line for each matching record.
//!
//! The store applies a [`Filter`], and returns summaries one page at a time. A summary does not show a record's steps,
//! so each abandoned record costs further store calls. A [`Diagnosis`] makes those calls for `--blocked` and
//! `--half-done`, and a [`DetailsReader`] for any other list.

use std::{collections::HashSet, io};

use serde_json::Value;
use tower_idempotency::{
    IdempotencyKey, Scope,
    listing::{self, LookedUp},
    store::{Filter, Inspect, Phase, Summary},
};

use crate::{
    details::DetailsReader,
    failure::Failure,
    half_done::{Diagnosis, HalfDone},
    options::{ListArgs, Options, Selection, Status},
    output::{Output, print_error},
    progress::Progress,
    records::PAGE_SIZE,
    store::{self, Backend},
    summary,
};

/// Which of the selected records are printed. The flags for these modes exclude each other.
#[derive(Clone, Copy, PartialEq)]
enum Mode {
    All,
    /// Abandoned keys without work whose retries are rejected.
    Blocked,
    /// Abandoned keys whose work is partially completed, and stuck keys.
    HalfDone,
    /// Keys that are completed with a 5xx status or 408.
    ServerErrors,
}

/// The state of one `list` command.
struct Lister<'a> {
    store: &'a dyn Inspect,
    filter: &'a Filter,
    mode: Mode,
    /// Whether the pages come from the index of a SQL store. Such pages overlap.
    uses_index: bool,
    /// The records that the index has returned so far, so that none is printed twice.
    seen: HashSet<(Scope, IdempotencyKey)>,
    details: DetailsReader<'a>,
    progress: Progress,
    printed: u64,
    unreadable: u64,
    /// The number of interrupted keys that were left out because a retry or a recovery is running.
    rerunning: u64,
}

/// One record in both output formats.
struct Line {
    text: String,
    document: Value,
}

/// Prints the selected records, followed by notes about those that are missing from the list.
pub(crate) async fn list(options: &Options, args: &ListArgs, output: &mut Output) -> Result<(), Failure> {
    let backend = store::open(options).await?;
    let mode = Mode::of(args);
    let uses_index = args.indexed && backend.is_sql;

    let mut filter = mode.filter(&args.selection, &backend)?;
    if uses_index {
        filter = listing::marked(filter);
    }

    let mut lister = Lister {
        store: &*backend.store,
        filter: &filter,
        mode,
        uses_index,
        seen: HashSet::new(),
        details: DetailsReader::new(&*backend.store, &filter),
        progress: Progress::start(),
        printed: 0,
        unreadable: 0,
        rerunning: 0,
    };
    lister.print_pages(output).await?;
    lister.print_notes(output);
    Ok(())
}

impl Mode {
    fn of(args: &ListArgs) -> Self {
        if args.blocked {
            Self::Blocked
        } else if args.half_done {
            Self::HalfDone
        } else if args.server_errors {
            Self::ServerErrors
        } else {
            Self::All
        }
    }

    /// Returns the filter for the records that this mode has to look at.
    fn filter(self, selection: &Selection, backend: &Backend) -> Result<Filter, Failure> {
        let mut selection = selection.clone();
        match self {
            Self::All => {}
            Self::Blocked | Self::HalfDone => selection.status.push(Status::Abandoned),
            Self::ServerErrors => selection.status.push(Status::Completed),
        }
        let filter = selection_filter(&selection, backend)?;

        // Records in flight are read too, so that a note can say how many interrupted keys are being retried.
        if self == Self::HalfDone { Ok(filter.in_flight()) } else { Ok(filter) }
    }
}

/// Converts the selection flags, which `list` and `stats` share, into a filter for the store.
pub(crate) fn selection_filter(selection: &Selection, backend: &Backend) -> Result<Filter, Failure> {
    let mut filter = Filter::new();
    if let Some(scope) = &selection.scope {
        filter = filter.scope(Scope::new(scope.as_str()));
    }

    for status in &selection.status {
        filter = match status {
            Status::InFlight => filter.in_flight(),
            Status::Abandoned => filter.abandoned(),
            Status::Completed => filter.completed(),
        };
    }

    if let Some(age) = selection.older_than {
        let is_age_known = backend.is_sql || selection.status == [Status::Abandoned];
        if !is_age_known {
            return Err(Failure::usage(
                "Redis does not store when a record was created, only when it was abandoned; add `--status abandoned`",
            ));
        }
        filter = filter.older_than(age);
    }
    Ok(filter)
}

impl Lister<'_> {
    /// Reads all pages from the store, and prints their records.
    async fn print_pages(&mut self, output: &mut Output) -> Result<(), Failure> {
        let mut cursor = None;
        loop {
            let page = self.store.list(self.filter, cursor.as_ref(), PAGE_SIZE).await?;
            self.unreadable += page.unreadable;
            for summary in page.records {
                self.print_record(summary, output).await?;
            }

            // The reader gets each page at once, and a closed pipe ends the list here.
            output.flush()?;

            cursor = page.next;
            if cursor.is_none() {
                return Ok(());
            }
            self.print_progress();
        }
    }

    /// Prints a record if it belongs in the list.
    async fn print_record(&mut self, mut summary: Summary, output: &mut Output) -> Result<(), Failure> {
        if self.mode == Mode::ServerErrors && !is_server_error(&summary) {
            return Ok(());
        }
        if self.uses_index
            && let Some(scope) = &summary.scope
        {
            let is_new = self.seen.insert((scope.clone(), summary.key.clone()));
            if !is_new {
                return Ok(());
            }
        }

        // Only an abandoned record needs store calls of its own.
        if is_abandoned(&summary) {
            self.progress.count_key();
        }
        self.print_progress();

        let lists_only_abandoned = matches!(self.mode, Mode::Blocked | Mode::HalfDone);
        if lists_only_abandoned && !is_abandoned(&summary) {
            let was_interrupted = summary.attempt > 1;
            if was_interrupted {
                self.rerunning += 1;
            }
            return Ok(());
        }

        let line = match self.mode {
            Mode::All | Mode::ServerErrors => {
                let attempt_id = self.details.refine(&mut summary).await;
                Some(Line::new(&summary, attempt_id))
            }
            Mode::Blocked => self.line_if_blocked(summary).await?,
            Mode::HalfDone => self.line_if_half_done(&summary).await?,
        };
        if let Some(line) = line {
            self.print_line(&line, output)?;
        }
        Ok(())
    }

    /// Looks up an abandoned record, and returns its line if its key is blocked.
    async fn line_if_blocked(&self, mut summary: Summary) -> Result<Option<Line>, Failure> {
        let diagnosis = Diagnosis::look_up(self.store, &summary, self.filter).await?;
        let Some(attempt_id) = diagnosis.blocked else { return Ok(None) };

        // A blocked key has no work, so the recovery scan may delete it before its stored expiry.
        summary.expires_in = listing::expiry_without_work(&summary);
        Ok(Some(Line::new(&summary, Some(attempt_id))))
    }

    /// Looks up an abandoned record, and returns its line with the steps if the record is half done.
    async fn line_if_half_done(&self, summary: &Summary) -> Result<Option<Line>, Failure> {
        let diagnosis = Diagnosis::look_up(self.store, summary, self.filter).await?;
        let Some(half_done) = diagnosis.half_done else { return Ok(None) };
        Ok(Some(Line { text: half_done.row(summary), document: half_done.document(summary) }))
    }

    /// Prints the line of a record. In a table, the column headings precede the first line.
    fn print_line(&mut self, line: &Line, output: &mut Output) -> io::Result<()> {
        if self.printed == 0 && !output.is_json() {
            let heading = if self.mode == Mode::HalfDone { HalfDone::heading() } else { summary::heading() };
            output.print_line(&heading)?;
        }
        output.print(&line.text, &line.document)?;
        self.printed += 1;
        Ok(())
    }

    fn print_progress(&mut self) {
        self.progress.print_if_due(format_args!("{} records are listed", self.printed));
    }

    /// Says on standard error that the list is empty or incomplete.
    fn print_notes(&self, output: &Output) {
        let Self { printed, rerunning, unreadable, .. } = *self;
        if printed == 0 && !output.is_json() {
            print_error("no records");
        }
        if rerunning > 0 && !output.is_json() {
            print_error(format_args!(
                "{rerunning} interrupted keys are being retried or recovered now, so they are not listed"
            ));
        }
        if unreadable > 0 {
            print_error(format_args!("warning: {unreadable} records cannot be read"));
        }
    }
}

impl Line {
    fn new(summary: &Summary, attempt_id: Option<LookedUp>) -> Self {
        Self { text: summary::row(summary, attempt_id), document: summary::document(summary, attempt_id) }
    }
}

pub(crate) fn is_abandoned(summary: &Summary) -> bool {
    matches!(summary.phase, Phase::Abandoned { .. })
}

/// Returns whether a record is completed with a 5xx status or 408.
pub(crate) fn is_server_error(summary: &Summary) -> bool {
    matches!(summary.phase, Phase::Completed { status, .. } if listing::is_server_error(status))
}
