//! Each alert of the example has a procedure in the runbook, and test cases for promtool.

use support::read;

/// Returns the names of the alerts in `examples/alerts.yml`, sorted.
fn alerts() -> Vec<String> {
    let rules = read("examples/alerts.yml");
    let names = rules.lines().filter_map(|line| line.trim_start().strip_prefix("- alert: "));
    let mut alerts = Vec::from_iter(names.map(str::to_owned));
    alerts.sort_unstable();
    assert!(!alerts.is_empty());
    alerts
}

#[test]
fn the_index_names_exactly_the_alerts_of_the_example() {
    let page = read("docs/operating.md");
    let index = page.split("\n## ").next().unwrap();
    let mut named = Vec::from_iter(index.split('`').filter(|code| code.starts_with("Idempotency")));
    named.sort_unstable();
    assert_eq!(named, alerts());
}

#[test]
fn each_alert_has_a_case_in_which_it_fires_and_one_in_which_it_is_quiet() {
    let cases = read("tests/alerts/rules.yml");
    for alert in alerts() {
        let own_cases = cases.lines().filter(|line| line.contains(&format!("alertname: {alert},")));
        let (quiet, firing): (Vec<_>, Vec<_>) = own_cases.partition(|line| line.contains("exp_alerts: []"));
        assert!(!firing.is_empty(), "{alert} never fires");
        assert!(!quiet.is_empty(), "{alert} is never quiet");
    }
}
