//! The `stats` command, which counts the records and what needs an operator.

use serde_json::json;
use tower_idempotency::{
    listing::{self, Counter},
    store::{Filter, Inspect, Phase, Stats, Summary},
};

use crate::{
    details::Details,
    failure::Failure,
    half_done::Trouble,
    options::{Options, Selection, Status},
    output::{self, Output, format_duration, print_error},
    progress::Progress,
    quote,
    read::{filter, is_server_error},
    store,
};

/// The records that need an operator.
#[derive(Default)]
struct Troubles {
    blocked: u64,
    half_done: u64,
    stuck: u64,
    server_errors: u64,
    /// A Redis user who may only read can list records, but cannot look them up.
    has_lookup_failed: bool,
}

pub(crate) async fn stats(options: &Options, selection: &Selection, output: &mut Output) -> Result<(), Failure> {
    let backend = store::open(options).await?;
    let filter = filter(selection, backend.is_sql)?;
    let (mut stats, troubles) = count(&*backend.store, &filter).await?;
    if output.is_json {
        let mut document = json!({
            "in_flight": stats.in_flight,
            "abandoned": stats.abandoned,
            "completed": stats.completed,
            "expired": stats.expired,
            "unreadable": stats.unreadable,
            "response_bytes": stats.response_bytes,
            "oldest_in_flight": stats.oldest_in_flight.as_ref().map(|oldest| output::record(oldest, None)),
            "oldest_abandoned": null,
        });
        if let Some(oldest) = &mut stats.oldest_abandoned {
            let attempt_id = Details::new(&*backend.store, &filter).complete(oldest).await;
            document["oldest_abandoned"] = output::record(oldest, attempt_id);
        }
        for (name, count, _) in troubles.kinds(selection) {
            document[name.replace(' ', "_")] = count.into();
        }
        return Ok(output.document(&document)?);
    }
    let bytes = stats.response_bytes.map_or(String::new(), |bytes| format!("{bytes} bytes of responses"));
    for (name, count, more) in [
        ("in flight", stats.in_flight, oldest(stats.oldest_in_flight.as_ref())),
        ("abandoned", stats.abandoned, oldest(stats.oldest_abandoned.as_ref())),
        ("completed", stats.completed, bytes),
        ("expired", stats.expired, "removed by the next purge".to_owned()),
        ("unreadable", stats.unreadable, "damaged, or written by another program".to_owned()),
    ] {
        if count > 0 || !["expired", "unreadable"].contains(&name) {
            output.line(&format!("{name:<10} {count:>10}  {}", if count > 0 { &more } else { "" }))?;
        }
    }
    output.line("\nfor an operator:")?;
    let place = [
        ("table", &options.table),
        ("schema", &options.schema),
        ("prefix", &options.prefix),
        ("scope", &selection.scope),
    ];
    let place =
        place.into_iter().filter_map(|(name, value)| Some(format!(" --{name} {}", quote::word(value.as_ref()?))));
    let place = String::from_iter(place);
    for (name, count, option) in troubles.kinds(selection) {
        let note = if name == "stuck" { "  # they also count as half done" } else { "" };
        let command = if count == Some(0) { String::new() } else { format!("idempotency list {option}{place}{note}") };
        let count = count.map_or("unknown".to_owned(), |count| count.to_string());
        output.line(&format!("{name:<13} {count:>7}  {command}"))?;
    }
    Ok(())
}

async fn count(store: &dyn Inspect, filter: &Filter) -> Result<(Stats, Troubles), Failure> {
    let (mut counter, mut troubles) = (Counter::default(), Troubles::default());
    let (mut progress, mut records) = (Progress::start(), 0_u64);
    let mut after = None;
    loop {
        let page = store.list(filter, after.as_ref(), store::PAGE).await?;
        counter.add(&page);
        for summary in &page.records {
            records += 1;
            troubles.server_errors += u64::from(is_server_error(summary));
            troubles.stuck += u64::from(listing::stuck(summary).is_some());
            if matches!(summary.phase, Phase::Abandoned { .. }) && !troubles.has_lookup_failed {
                troubles.add(Trouble::of(store, summary, filter.wanted_scope()).await);
                progress.add(1, format_args!("{records} records are counted"));
            }
        }
        after = page.next;
        if after.is_none() {
            return Ok((counter.finish(), troubles));
        }
        progress.add(0, format_args!("{records} records are counted"));
    }
}

impl Troubles {
    fn add(&mut self, found: Result<Trouble, Failure>) {
        match found {
            Ok(Trouble { blocked, half_done }) => {
                self.blocked += u64::from(blocked.is_some());
                self.half_done += u64::from(half_done.is_some());
            }
            Err(_) => {
                self.has_lookup_failed = true;
                print_error("warning: a lookup has failed, so the blocked and the half done keys are not counted");
            }
        }
    }

    /// Returns the name of each kind, its count if that is known, and the option of `list` that finds it.
    fn kinds(&self, selection: &Selection) -> [(&'static str, Option<u64>, &'static str); 4] {
        let has_read = |status| selection.status.is_empty() || selection.status.contains(&status);
        let looked_up = |count| (has_read(Status::Abandoned) && !self.has_lookup_failed).then_some(count);
        [
            ("blocked", looked_up(self.blocked), "--blocked"),
            ("half done", looked_up(self.half_done), "--half-done"),
            ("stuck", has_read(Status::Abandoned).then_some(self.stuck), "--half-done"),
            ("server errors", has_read(Status::Completed).then_some(self.server_errors), "--server-errors"),
        ]
    }
}

fn oldest(record: Option<&Summary>) -> String {
    let Some(record) = record else { return String::new() };
    let age = record.known_age().map_or(String::new(), |age| format!(", {} old", format_duration(age)));
    format!("oldest: {} in scope {}{age}", quote::key(&record.key), quote::scope(record.scope.as_ref()))
}
