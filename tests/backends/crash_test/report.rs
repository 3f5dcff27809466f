//! Reads a printed report by its layout and by a few terms, so that its sentences can be reworded.

/// A term that only the advice for a side effect within a step has.
pub(super) const IN_STEP: &str = "deduplicat";

/// A name that only the advice for a side effect outside of steps and commits has.
pub(super) const OUTSIDE: &str = "`commit_once`";

/// A name that only the advice for a deployment has.
pub(super) const DEPLOYED: &str = "`retry_with`";

/// The term for a client that has run out of tries.
pub(super) const UNANSWERED: &str = "final response";

/// Returns the findings, which are the paragraphs with indented details.
pub(super) fn findings(report: &str) -> Vec<&str> {
    report.split("\n\n").filter(|paragraph| paragraph.contains("\n    ")).collect()
}

/// Returns the finding about a crash between the two writes with these names.
#[track_caller]
pub(super) fn finding_between<'a>(report: &'a str, before: &str, after: &str) -> &'a str {
    let is_between = |finding: &&str| moment(finding).split_once(before).is_some_and(|(_, rest)| rest.contains(after));
    let Some(finding) = findings(report).into_iter().find(is_between) else {
        panic!("no finding between {before} and {after}: {report}");
    };
    finding
}

/// Returns the line that says when the process has died.
fn moment(finding: &str) -> &str {
    finding.lines().next().unwrap()
}

/// Returns whether a finding is about a trial in which no process has died.
pub(super) fn is_without_crash(finding: &str) -> bool {
    moment(finding).contains("without")
}
