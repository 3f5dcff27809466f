//! The index of the runbook leads an operator from each alert to its procedure.

use support::read;

#[test]
fn the_index_names_exactly_the_alerts_of_the_example() {
    let page = read("docs/operating.md");
    let index = page.split("\n## ").next().unwrap();
    let mut named = Vec::from_iter(index.split('`').filter(|code| code.starts_with("Idempotency")));
    named.sort_unstable();

    let rules = read("examples/alerts.yml");
    let mut alerts = Vec::from_iter(rules.lines().filter_map(|line| line.trim_start().strip_prefix("- alert: ")));
    alerts.sort_unstable();
    assert!(!alerts.is_empty());
    assert_eq!(named, alerts);
}
