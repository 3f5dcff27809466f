//! A finding can be corrected, but never replaces a different one in silence. `commands.rs` runs this on every store.

use std::{sync::Arc, time::Duration};

use serde_json::{Value, json};
use support::log::Log;
use tower_idempotency::{OnAbandoned, Once, Ran, Settled, Store, store::Record};

use crate::cli::program::{Program, finding, id};

const SCOPE: &str = "corrections";
const CHARGED: &str = r#""ch_7""#;
const RETRACT: &str = "retract";

/// Whether a command took effect, and whether it said that it has replaced a finding.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Effect {
    Quiet,
    Warned,
    Rejected,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Tool {
    Apply,
    Command,
    Library,
}

/// A key whose steps `a` and `b` are unresolved, and an operator with one tool.
struct Case<'a> {
    program: &'a Program,
    store: Arc<dyn Store>,
    once: Once,
    tool: Tool,
    key: String,
}

impl Case<'_> {
    /// Retries the work, and returns the result of `a`.
    async fn retry(&self) -> Option<Option<String>> {
        let work = self.once.key(SCOPE, &self.key).run(async |attempt| {
            let a = attempt.item("a", async |_| Err::<Option<String>, _>("timeout")).await;
            attempt.item("b", async |_| Err::<Option<String>, _>("timeout")).await.and(a)
        });
        work.await.ok().map(Ran::into_result)
    }

    async fn list(&self) -> Record {
        self.store.lookup(&id(SCOPE, &self.key)).await.unwrap().unwrap()
    }

    async fn result(&self) -> Option<String> {
        self.list().await.decode_steps().unwrap()[0].result().map(str::to_owned)
    }

    async fn record(&self, listed: &Record, step: &str, result: &str) -> Effect {
        let attempt = tower_idempotency::listing::LookedUp::of(listed).to_string();
        let action = if result == RETRACT { "retract-step" } else { "settle-step" };
        let ran = match self.tool {
            Tool::Library => return self.record_in_rust(listed, step, result).await,
            Tool::Command => {
                let mut arguments = vec![action, &self.key, step, "--scope", SCOPE, "--attempt", &attempt, "--yes"];
                arguments.extend(["--result", result].into_iter().filter(|_| result != RETRACT));
                self.program.run(&arguments)
            }
            Tool::Apply => {
                let key = &self.key;
                let line = json!({ "scope": SCOPE, "key": key, "attempt_id": attempt, "action": action, "step": step });
                let added =
                    if result == RETRACT { r#""stuck": null"#.to_owned() } else { format!(r#""result": {result}"#) };
                let line = finding(&line, &added);
                let before = self.list().await;
                let predicted = self.program.feed(&["apply", "--dry-run"], &line);
                assert_eq!(self.list().await.token, before.token);
                let ran = self.program.feed(&["apply", "--yes"], &line);
                assert_eq!(predicted.code, ran.code, "{predicted:?}");
                ran
            }
        };
        match ran.code {
            Some(0) if ran.out.contains("replaces") || ran.error.contains("replaces") => Effect::Warned,
            Some(0) => Effect::Quiet,
            Some(3) => Effect::Rejected,
            _ => panic!("{ran:?}"),
        }
    }

    async fn record_in_rust(&self, listed: &Record, step: &str, result: &str) -> Effect {
        let (log, _guard) = Log::start();
        let operator = Once::new(self.store.clone()).store_timeout(Duration::from_secs(60)).as_of(listed);
        let key = id(SCOPE, &self.key);
        let settled = match serde_json::from_str::<&serde_json::value::RawValue>(result) {
            Ok(result) => operator.settle_step(&key, step, result).await,
            Err(_) => operator.retract_step(&key, step).await,
        };
        match settled {
            Ok(Settled::Done) if log.text().contains("finding_replaced") => Effect::Warned,
            Ok(Settled::Done) => Effect::Quiet,
            Err(error) if error.is_rejected() => Effect::Rejected,
            other => panic!("{other:?}"),
        }
    }
}

pub(super) async fn replaces_no_finding_in_silence(program: &Program, store: impl Store) {
    let store: Arc<dyn Store> = Arc::new(store);
    let once = Once::new(store.clone()).recommended().without_search().on_abandoned(OnAbandoned::Refuse);
    let once = once.store_timeout(Duration::from_secs(60));
    for tool in [Tool::Apply, Tool::Command, Tool::Library] {
        let stuck = async |name: &str| {
            let case =
                Case { program, store: store.clone(), once: once.clone(), tool, key: format!("{tool:?} {name}") };
            assert_eq!(case.retry().await, None);
            case
        };
        from_the_same_listing(&stuck("same").await).await;
        from_an_older_listing(&stuck("older").await).await;
        of_the_wrong_type(&stuck("type").await).await;
    }
}

async fn from_the_same_listing(case: &Case<'_>) {
    let listed = case.list().await;
    // This blocked retry raises the attempt number, and leaves the lookup valid.
    assert_eq!(case.retry().await, None);
    // A command with the same attempt is the documented way to correct a typo. In a file, it is a contradiction.
    let (correction, kept) =
        if case.tool == Tool::Apply { (Effect::Rejected, "null") } else { (Effect::Warned, CHARGED) };
    for (result, effect, stored) in [
        (RETRACT, Effect::Quiet, None),
        // A retraction that stayed would repeat the charge.
        ("null", Effect::Warned, Some("null")),
        ("null", Effect::Quiet, Some("null")),
        (RETRACT, Effect::Rejected, Some("null")),
        (CHARGED, correction, Some(kept)),
    ] {
        assert_eq!(case.record(&listed, "a", result).await, effect, "{}: {result}", case.key);
        assert_eq!(case.result().await.as_deref(), stored, "{}: {result}", case.key);
    }
}

async fn from_an_older_listing(case: &Case<'_>) {
    let old = case.list().await;
    for step in ["a", "b"] {
        assert_eq!(case.record(&old, step, "null").await, Effect::Quiet, "{}", case.key);
    }
    let new = case.list().await;
    assert_eq!(case.record(&new, "b", r#""ch_8""#).await, Effect::Quiet, "{}", case.key);
    assert_ne!(case.record(&new, "a", CHARGED).await, Effect::Rejected, "{}", case.key);
    for (result, effect) in [(r#""ch\u005f7""#, Effect::Quiet), ("null", Effect::Rejected), (RETRACT, Effect::Rejected)]
    {
        assert_eq!(case.record(&old, "a", result).await, effect, "{}: {result}", case.key);
    }
    assert_eq!(case.retry().await, Some(Some("ch_7".to_owned())), "{}", case.key);
}

async fn of_the_wrong_type(case: &Case<'_>) {
    let listed = case.list().await;
    for (step, result) in [("b", Value::Null), ("a", json!(7))] {
        assert_eq!(case.record(&listed, step, &result.to_string()).await, Effect::Quiet, "{}", case.key);
    }
    assert_eq!(case.retry().await, None);
    assert_ne!(case.record(&listed, "a", CHARGED).await, Effect::Rejected, "{}", case.key);
    assert_eq!(case.retry().await, Some(Some("ch_7".to_owned())), "{}", case.key);
}
