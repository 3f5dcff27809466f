//! Orders that leave each kind of record in the shop's store, and the responses that their retries must get.

use std::collections::BTreeMap;

use http::Request;
use support::sockets::Answer;

use super::{
    defaults::TENANT,
    program::{Instance, has_receipts, is_since},
};

/// The first response to each order, by its key.
pub(super) type Responses = BTreeMap<String, String>;

/// A request to the shop, whose source explains the options and endings.
pub(super) struct Order {
    options: String,
    ending: &'static str,
}

impl Order {
    pub(super) fn new(options: &str, ending: &'static str) -> Self {
        Self { options: options.to_owned(), ending }
    }

    /// Returns the orders in the dumps of a release.
    fn all(release: &str) -> Vec<Self> {
        let mut orders = Vec::new();
        for caller in ["plain", "scoped"] {
            for mode in ["header", "json", "multipart", "custom", "anonymous", "encrypted"] {
                orders.push(Self::new(&format!("{caller} {mode}"), "paid"));
            }
            orders.extend(
                ["paid", "declined", "too-large", "running", "interrupted"].map(|ending| Self::new(caller, ending)),
            );
        }
        orders.extend([Self::new("refuse", "interrupted"), Self::new("encrypted", "too-large")]);
        if release == "0.1.0" {
            orders.push(Self::new("long-key", "paid"));
        } else {
            for options in ["steps", "scoped encrypted steps", "once steps"] {
                orders.extend(["paid", "interrupted"].map(|ending| Self::new(options, ending)));
            }
            orders.push(Self::new("steps", "running"));
        }
        if has_receipts(release) {
            let senders = ["semantic", "meaning", "body-key", "body-fields", "body-webhook", "agentic"];
            let work = ["items", "items receipts", "scoped encrypted items receipts", "once items receipts"];
            for options in senders.into_iter().chain(work) {
                orders.extend(["paid", "interrupted"].map(|ending| Self::new(&format!("{options} steps"), ending)));
            }
            orders.push(Self::new("items receipts steps", "running"));
        }
        if is_since(release, "0.1.3") {
            let keys = ["body-any", "form-key", "form-key multipart", "cookie-scope form-preset", "extracted-scope"];
            let work = ["scoped recommended", "recoverable", "encrypted recoverable", "commit-item items receipts"];
            for options in keys.into_iter().chain(work) {
                orders.extend(["paid", "interrupted"].map(|ending| Self::new(&format!("{options} steps"), ending)));
            }
            let stumbles = ["in-first-step", "before-any-step", "name-twice"];
            orders.extend(stumbles.map(|ending| Self::new("scoped recommended steps", ending)));
            orders
                .extend(["scoped", "scoped encrypted", "scoped items receipts"].map(|kind| Self::new(kind, "erased")));
            orders.extend([Self::new("status-only", "paid"), Self::new("recovering steps", "interrupted")]);
        }
        if is_since(release, "0.1.4") {
            for kind in ["scoped", "scoped encrypted", "once scoped", "scoped refusing"] {
                let options = format!("{kind} resumable items receipts");
                orders.extend(["paid", "interrupted"].map(|ending| Self::new(&options, ending)));
            }
            orders.push(Self::new("finishing steps", "after-decision"));
        }
        if is_since(release, "0.1.8") {
            for options in ["encrypted keyed steps", "scoped encrypted keyed resumable items receipts"] {
                orders.extend(["paid", "interrupted"].map(|ending| Self::new(options, ending)));
            }
        }
        if is_since(release, "0.2.0") {
            for options in ["tenant", "encrypted tenant"] {
                orders.push(Self::new(options, "paid"));
                orders.push(Self::new(&format!("{options} steps"), "interrupted"));
            }
            for options in ["plain", "scoped encrypted"] {
                orders.extend(["asks-for-rerun", "only-decided"].map(|ending| Self::new(options, ending)));
            }
        }
        orders
    }

    /// Returns whether this order's first run has broken off in a plain layer, without a step or a commit.
    fn is_blocked(&self, release: &str) -> bool {
        match self.ending {
            "interrupted" => matches!(&*self.options, "plain" | "scoped"),
            "only-decided" => true,
            // Older releases have left a list without steps, as for a run that has begun its transaction.
            "before-any-step" => is_since(release, "0.2.0"),
            _ => false,
        }
    }

    pub(super) fn key(&self) -> String {
        let width = if self.options == "long-key" { 300 } else { 0 };
        format!("{:x<width$}", format!("{}-{}", self.options.replace(' ', "-"), self.ending))
    }

    pub(super) fn first(&self, shop: &Instance) -> impl Future<Output = Answer> + use<> {
        self.send(shop, 1999, &[("x-note", "first"), ("x-ending", self.ending), ("x-options", &self.first_options())])
    }

    /// Returns the options of the first attempt. A plain layer starts steps only if it has declared reruns, but
    /// the retries still have to finish them without that option.
    fn first_options(&self) -> String {
        let has_any = |words: &[&str]| words.iter().any(|word| self.options.contains(word));
        let calls_steps = has_any(&["steps", "items"]) || self.ending == "rolled-back";
        let has_steps = has_any(&["once", "resumable", "recover", "recharging", "finishing", "webhook", "agentic"]);
        let needs_reruns = calls_steps && !has_steps && self.ending != "before-any-step";
        format!("{}{}", self.options, if needs_reruns { " rerun" } else { "" })
    }

    /// Sends the order again, with these headers replaced. An empty value removes a header.
    pub(super) async fn retry(&self, shop: &Instance, headers: &[(&'static str, &str)]) -> Answer {
        self.send(shop, 1999, headers).await
    }

    /// Sends the order for the first time, to a handler that hangs, and returns its report.
    pub(super) fn leave_running(&self, shop: &Instance) -> String {
        leave(self.first(shop), shop)
    }

    /// The same for a retry.
    pub(super) fn leave_retry_running(&self, shop: &Instance) -> String {
        leave(self.send(shop, 1999, &[("x-ending", "running")]), shop)
    }

    fn send(
        &self,
        shop: &Instance,
        amount: u32,
        changed: &[(&'static str, &str)],
    ) -> impl Future<Output = Answer> + use<> {
        let key = self.key();
        let is_form = self.options.contains("form-");
        let has_key_in_body = is_form || self.options.contains("body-");
        let (content_type, body) = match self.options.contains("multipart") {
            true if is_form => {
                let part = |name| format!("--cut\r\ncontent-disposition: form-data; name=\"{name}\"\r\n\r\n");
                let body = format!("{}{key}\r\n{}{amount}\r\n--cut--\r\n", part("id"), part("amount"));
                ("multipart/form-data; boundary=cut", body)
            }
            false if is_form => ("application/x-www-form-urlencoded", format!("to=%C3%A9+x&id={key}&amount={amount}")),
            _ if has_key_in_body => {
                ("application/json", format!(r#"{{ "id": "{key}", "shop": "a:b%", "line": 7, "amount": {amount} }}"#))
            }
            true => ("multipart/form-data; boundary=cut", format!("--cut\r\na: b\r\n\r\n{amount}\r\n--cut--\r\n")),
            false => {
                ("application/json", format!(r#"{{ "to": "\u00e9\n", "fee": [0.50, 1e21], "amount": {amount} }}"#))
            }
        };
        let mut headers = BTreeMap::from([
            ("accept", "*/*"),
            ("content-type", content_type),
            ("idempotency-key", if has_key_in_body { "" } else { &key }),
            ("x-note", "retry"),
            ("x-options", &self.options),
        ]);
        if !self.options.contains("anonymous") {
            headers.extend([("authorization", "Bearer alice"), ("cookie", "session=alice"), ("x-tenant", "alice")]);
        }
        if shop.has_proxy || self.options.contains("tenant") {
            headers.extend(TENANT);
        }
        headers.extend(changed.iter().copied());
        headers.retain(|_, value| !value.is_empty());
        let path = if self.options.contains("once") { "once" } else { "charges?capture=true" };
        let head = Request::post(format!("{}/{path}", shop.url));
        let head = headers.into_iter().fold(head, |head, (name, value)| head.header(name, value));
        let response = shop.http.send(head.body(body.into()).unwrap());
        async { response.await.unwrap() }
    }
}

/// Waits until the handler of a request hangs, and returns its report. The run continues without its client.
fn leave(request: impl Future<Output = Answer> + Send + 'static, shop: &Instance) -> String {
    let client = tokio::spawn(request);
    let line = shop.running.next_line().unwrap();
    client.abort();
    line.strip_prefix("running: ").unwrap().to_owned()
}

/// Sends each order of a release for the first time.
pub(super) async fn place_all(release: &str, shop: &Instance) -> Responses {
    let mut responses = Responses::new();
    for order in Order::all(release) {
        match order.ending {
            "running" => drop(order.leave_running(shop)),
            "too-large" => assert_eq!(order.first(shop).await.status, 201),
            "asks-for-rerun" => assert_eq!(order.first(shop).await.status, 502),
            "erased" => {
                assert_eq!(order.first(shop).await.status, 201);
                assert_eq!(order.retry(shop, &[("x-operation", "erase")]).await.text(), "Done");
            }
            "interrupted" | "in-first-step" | "before-any-step" | "name-twice" | "after-decision" | "only-decided" => {
                responses.insert(order.key(), report(&order.first(shop).await));
            }
            _ => drop(responses.insert(order.key(), describe(order.first(shop).await))),
        }
        if order.options.contains("recovering") {
            assert_eq!(shop.running.next_line().unwrap(), "refunding");
        }
        if order.options.contains("finishing") {
            assert_eq!(shop.running.next_line().unwrap(), "shipping");
        }
    }
    responses
}

/// Retries each order at `shop`. If that finishes an interrupted order, `witness` has to replay the response.
pub(super) async fn retry_all(release: &str, first: &Responses, shop: &Instance, witness: &Instance) {
    for order in Order::all(release) {
        let key = order.key();
        // Deliveries of a webhook are the same event, whatever their bodies.
        if !order.options.contains("webhook") {
            let other = order.send(shop, 2999, &[]).await;
            let is_agentic = order.options.contains("agentic");
            let (status, code) = if is_agentic { (422, "idempotency_conflict") } else { (400, "key-reused") };
            assert!(other.status == status && other.text().contains(code), "{key}: {other:?}");
        }

        let mut options = order.options.clone();
        if order.is_blocked(release) {
            // Without a mark, nothing says that the run has ended.
            assert_blocked(order.retry(shop, &[]).await, !is_since(release, "0.2.0"), &key);
            options += " rerun";
        }
        let retry = order.retry(shop, &[("x-options", &options)]).await;
        match order.ending {
            "asks-for-rerun" | "only-decided" => assert_eq!(report(&retry), "retry run 2", "{key}"),
            "running" | "after-decision" => assert_eq!(retry.problem(), "in-flight", "{key}"),
            "too-large" | "erased" => assert_eq!(retry.problem(), "not-replayable", "{key}"),
            "paid" if order.options == "status-only" => assert_eq!(retry.problem(), "not-replayable", "{key}"),
            "in-first-step" | "before-any-step" => {
                // A step that was interrupted has reported its key.
                let start = format!("retry run 2, charge retry {}", first[&key].trim_start_matches("stumbled"));
                assert!(report(&retry).starts_with(&start), "{key}: {retry:?}");
            }
            // The shop panics because its step is refused.
            "name-twice" => assert!(retry.status == 418 && retry.text().contains("Changed("), "{key}: {retry:?}"),
            "interrupted" if order.options.contains("recovering") => assert_eq!(retry.problem(), "in-flight", "{key}"),
            "interrupted" if order.options == "refuse" => assert_eq!(retry.problem(), "outcome-unknown", "{key}"),
            "interrupted" => {
                // The result of the finished step and the key of the unfinished one are those of the first run.
                let steps = first[&key].strip_prefix("first run 1").unwrap();
                // Only the last item and the last receipt are left to run.
                let steps = steps.replace("; ran gone, a, b é, book, seat", "; ran c, confirm");
                let steps = steps.replace("; ran price, pay, choice, label", "; ran c, confirm");
                assert_eq!(report(&retry), format!("retry run 2{steps}"), "{key}");
                assert_replays(order.retry(witness, &[]).await, &describe(retry));
            }
            _ => assert_replays(retry, &first[&key]),
        }
    }
}

#[track_caller]
pub(super) fn assert_blocked(mut retry: Answer, is_temporary: bool, key: &str) {
    assert_eq!(retry.headers.remove("retry-after").is_some(), is_temporary, "{key}: {retry:?}");
    assert_eq!(retry.problem(), "outcome-unknown", "{key}");
}

/// Returns the sorted bookings that exist when each order of a release has been retried: each of them once.
pub(super) fn bookings(release: &str) -> Vec<String> {
    bookings_of(&Order::all(release))
}

pub(super) fn bookings_of(orders: &[Order]) -> Vec<String> {
    let orders = orders.iter().filter(|order| order.options.contains("receipts"));
    let entries = orders.flat_map(|order| {
        let is_resumable = order.options.contains("resumable");
        let names = if is_resumable { &["confirm", "pay"][..] } else { &["book", "confirm", "seat"] };
        names.iter().map(|name| format!("{} {name}", order.key()))
    });
    let mut entries = Vec::from_iter(entries);
    entries.sort();
    entries
}

/// Returns what the handler says about its run.
pub(super) fn report(response: &Answer) -> String {
    String::from_utf8_lossy(&response.body).split('\0').next().unwrap().to_owned()
}

/// Returns everything that a replay has to repeat.
pub(super) fn describe(Answer { status, headers, body, trailers }: Answer) -> String {
    let is_new = |name: &str| ["content-length", "date", "idempotent-replayed"].contains(&name);
    let mut headers: Vec<_> = headers.iter().filter(|(name, _)| !is_new(name.as_str())).collect();
    headers.sort_by_key(|(name, _)| name.as_str());
    let line = |(name, value): (_, &http::HeaderValue)| format!("{name}: {}; ", value.as_bytes().escape_ascii());
    let (headers, trailers): (String, String) =
        (headers.into_iter().map(line).collect(), trailers.iter().flatten().map(line).collect());
    format!("{} | {headers}| {} | {trailers}", status.as_u16(), body.escape_ascii())
}

#[track_caller]
pub(super) fn assert_replays(retry: Answer, first: &str) {
    assert_eq!((retry.is_replay(), &*describe(retry)), (true, first));
}
