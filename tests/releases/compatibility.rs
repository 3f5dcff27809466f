//! A request that had a correct result in a release still has that result. `configurations/` has the cases.

use std::{collections::BTreeMap, process::Command};

use support::postgres;

use super::program::{add_golden, is_built, read_golden, released, releases_since};

const RECORDED: &str = "configurations.txt";

/// The rows, by the start of their name, that no longer have the result of these releases.
const DIFFERENCES: [(&str, &str); 19] = [
    // These releases rejected a valid request, or left its work unfinished.
    ("stacked", "0.1.5"),
    ("upload of 2097152", "0.1.1 0.1.2 0.1.3 0.1.4 0.1.5"),
    ("agentic commerce, corrected type", "0.1.2 0.1.3 0.1.4 0.1.5"),
    ("commit at RepeatableRead with reset all", "0.1.5"),
    ("commit at Serializable with reset all", "0.1.5"),
    ("nested Once, sold out", "0.1.5"),
    ("recovery after another step:", "0.1.5"),
    // These sent a non-retryable response over an unresolved step, lost a booking, or booked what was refunded.
    ("stacked in plain, lost reply", "0.1.4"),
    ("stacked without a key of its own, lost reply", "0.1.4"),
    ("recovery stacked", "0.1.4 0.1.5"),
    ("recovery that refunds", "0.1.5"),
    ("nested Once, lost reply", "0.1.4"),
    // The engine cannot tell these programs from ones that 0.1.4 let pay twice, lose a booking, or keep a refunded one.
    // CHANGELOG.md says what to change in each.
    ("Proceed", "0.1.4"),
    ("recovery with Refuse", "0.1.4"),
    ("recovery after another step, with a new one", "0.1.4"),
    ("transactional recovery with an error", "0.1.4"),
    ("receipt of an error", "0.1.4"),
    // No release lets these requests succeed. What kept their writes from committing also took a stale snapshot.
    ("commit at RepeatableRead with commit", "0.1.4"),
    ("commit at Serializable with commit", "0.1.4"),
];

/// The results of the rows for which no release up to 0.1.5 had the correct one. `KEY` is the gateway's key in 0.1.4.
const CORRECTED: [(&str, &str); 5] = [
    ("upload of 2097152 bytes", "201"),
    ("agentic commerce, corrected type", "415, 201"),
    ("stacked in plain, lost reply", "charge KEY, 502, charge KEY, 201, 201 replay, 400"),
    ("stacked without a key of its own, lost reply", "charge KEY, 502, charge KEY, 201, 201 replay, 400"),
    ("recovery stacked", "charge KEY, 502, charge KEY, book aabb5220705d2e8d0946544dbec58a16, 201 replay"),
];

#[tokio::test]
async fn each_configuration_has_the_results_that_the_releases_had() {
    let today = rows(&run(env!("CARGO_BIN_EXE_configurations")).await);
    let (mut unchecked, mut wrong) = (today.clone(), Vec::new());
    for release in releases_since("0.1.1") {
        for (row, recorded) in rows(&read_golden(release, RECORDED)) {
            let is_listed = |(start, releases): &(&str, &str)| {
                format!("{row}:").starts_with(start) && releases.split(' ').any(|listed| listed == release)
            };
            let (result, differs) = (&today[&row], DIFFERENCES.iter().any(is_listed));
            if (*result != recorded) != differs {
                wrong.push(format!(
                    "{row}\n  {release}: {recorded}\n  today: {result}\n  listed as different: {differs}"
                ));
            }
            if !differs {
                unchecked.remove(&row);
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));

    let charged = &rows(&read_golden("0.1.4", RECORDED))["stacked in plain, charge"];
    let key = charged.split([' ', ',']).nth(1).unwrap();
    for (row, result) in CORRECTED {
        assert_eq!(today[row], result.replace("KEY", key), "{row}");
        unchecked.remove(row);
    }
    assert!(unchecked.is_empty(), "no release has these results: {unchecked:#?}");
}

#[tokio::test]
#[ignore = "needs scripts/check-releases --dump"]
async fn add_missing_dumps() {
    for release in releases_since("0.1.1").into_iter().filter(is_built) {
        add_golden(release, RECORDED, &run(&released(release, "configurations")).await);
    }
}

async fn run(program: &str) -> String {
    let database = postgres::Server::shared().database().await;
    let ran = Command::new(program).arg(database.url()).output().unwrap();
    assert!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
    String::from_utf8(ran.stdout).unwrap()
}

fn rows(table: &str) -> BTreeMap<String, String> {
    table.lines().map(|line| line.split_once(": ").unwrap()).map(|(row, result)| (row.into(), result.into())).collect()
}
