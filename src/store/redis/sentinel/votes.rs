//! Decides which Redis server is the primary when the sentinels disagree.
//!
//! A wrong choice leads to a server that lacks the newest idempotency keys, so retries would run again. The [polling
//! tasks](super) enter each sentinel's latest report into [`Votes`], which uses no clock and no network. There are
//! three rules:
//!
//! 1. A report names a server and an *epoch*, which increases with each failover. The highest epoch wins, even if its
//!    sentinel no longer replies. Otherwise a sentinel that has missed a failover would lead back to the old primary.
//! 2. A sentinel's epoch *restarts* at 0 when an operator sends it a new `SENTINEL MONITOR`, or when it loses its
//!    configuration. If no reachable sentinel contradicts it, it overrules the unreachable ones, despite their epochs.
//! 3. There is no primary while a replica is being promoted, or while the order of two reports cannot be determined.
//!
//! ```text
//! sentinel 0    sentinel 1    primary
//! A, epoch 0    A, epoch 0    A
//! A, epoch 0    B, epoch 1    B         a failover, which sentinel 0 has missed
//! A, epoch 0    no reply      B         the last report of sentinel 1 still counts (rule 1)
//! C, epoch 0    no reply      C         an operator has pointed sentinel 0 at C (rule 2)
//! ```
//!
//! A sentinel *vouches* for its server if it can reach that server, and has seen it act as a primary. The *rivals* of a
//! report are the reachable sentinels that name another server, unless they were overruled.

use std::collections::BTreeMap;

/// The host and the port of a Redis server.
pub(super) type Address = (String, u16);

/// The result of polling a sentinel.
#[derive(Debug)]
pub(super) enum PollResult {
    Report(Report),
    /// The sentinel does not monitor the primary's name, as after `SENTINEL REMOVE`.
    NotMonitored,
    /// The sentinel has not replied, or has failed in another way.
    Unreachable,
}

/// What one sentinel knows about the primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Report {
    /// The configuration epoch, which increases with each failover.
    pub(super) epoch: u64,
    /// The server that the sentinel names as the primary.
    pub(super) address: Address,
    /// Whether the sentinel is promoting a replica to replace the named server.
    pub(super) is_promoting: bool,
    /// Whether the sentinel can reach the named server, and that server has reported that it is a primary.
    pub(super) vouches: bool,
    /// For how long the sentinel has seen the named server in the role of a primary, if it does.
    ///
    /// This starts again at 0 after `SENTINEL MONITOR`, which reveals a restart that changes neither epoch nor server.
    pub(super) role_age_millis: Option<u64>,
}

/// The last report of each sentinel, and the primary that these reports elect.
#[derive(Debug, Default)]
pub(super) struct Votes {
    /// The votes by the index of their sentinel.
    by_sentinel: BTreeMap<usize, Vote>,
    primary: Option<Address>,
}

/// The last report of one sentinel, and what has happened to that sentinel.
#[derive(Debug)]
struct Vote {
    report: Report,
    standing: Standing,
    /// Whether the sentinel sent the report in its latest poll. Otherwise the report is only remembered.
    is_reachable: bool,
    /// Whether the sentinel has stopped monitoring the primary's name at some time since the report.
    was_removed: bool,
}

/// How far the epoch of a sentinel can be compared with those of the others.
///
/// ```text
/// New               -> Trusted      it would not outvote a rival that vouches, or its epoch rises
/// any               -> Restarted    its next report shows a restart (see `Vote::standing_after`)
/// Restarted         -> Trusted      its restart is accepted and has the highest epoch, or a failover follows
/// any, unreachable  -> Outdated     it contradicts an accepted restart
/// Outdated          -> Trusted      its epoch rises
/// any               -> New          no vote counts after a server has turned out to be a replica
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// The sentinel's history is unknown, so its epoch may date from before a restart. It cannot elect a primary yet.
    New,
    /// The sentinel's epoch counts.
    Trusted,
    /// The sentinel's epoch counts, but has restarted, so another sentinel's higher epoch is not necessarily newer.
    Restarted,
    /// The report was overruled. The sentinel counts again when it names another server or epoch.
    Outdated,
}

impl Votes {
    /// Returns the primary, unless it is being replaced or disputed.
    pub(super) fn primary(&self) -> Option<&Address> {
        self.primary.as_ref()
    }

    /// Returns whether some sentinels are reachable, and all of them name another server than `address`.
    pub(super) fn is_only_remembered(&self, address: &Address) -> bool {
        let is_any_reachable = self.reachable().next().is_some();
        is_any_reachable && !self.reachable().any(|vote| vote.names(address))
    }

    /// Records the results of polls, each with the index of its sentinel, and elects the primary again.
    pub(super) fn update(&mut self, results: impl IntoIterator<Item = (usize, PollResult)>) {
        for (index, result) in results {
            match result {
                PollResult::Report(report) => self.record_report(index, report),
                PollResult::NotMonitored => self.record_removal(index),
                PollResult::Unreachable => self.record_missed_poll(index),
            }
        }
        self.reelect();
    }

    /// Records that a server is a replica, which overrules the unreachable sentinels that named it as the primary.
    pub(super) fn record_replica(&mut self, address: &Address) {
        self.by_sentinel.retain(|_, vote| vote.is_reachable || !vote.names(address));

        // If only outdated and new votes are left, they have to count again, or no primary could be elected.
        if self.leading_vote().is_none() {
            for vote in self.by_sentinel.values_mut() {
                vote.standing = Standing::New;
            }
        }
        self.reelect();
    }

    /// Replaces a sentinel's vote.
    fn record_report(&mut self, index: usize, report: Report) {
        let standing = match self.by_sentinel.get(&index) {
            Some(last_vote) => last_vote.standing_after(&report),
            None => Standing::New,
        };

        // A trusted sentinel with a new highest epoch has seen a failover, which is newer than all restarts so far. If
        // this sentinel falls silent later, those restarts must not overrule it. So they lose their special standing.
        let has_highest_epoch = self.by_sentinel.values().all(|vote| vote.report.epoch < report.epoch);
        let is_failover = standing == Standing::Trusted && has_highest_epoch;
        if is_failover {
            for vote in self.by_sentinel.values_mut() {
                if vote.standing == Standing::Restarted {
                    vote.standing = Standing::Trusted;
                }
            }
        }

        self.by_sentinel.insert(index, Vote { report, standing, is_reachable: true, was_removed: false });
    }

    /// Records that a sentinel no longer monitors the primary's name. Its last report stays.
    fn record_removal(&mut self, index: usize) {
        if let Some(vote) = self.by_sentinel.get_mut(&index) {
            vote.is_reachable = false;
            vote.was_removed = true;
        }
    }

    /// Records that a sentinel has not replied. Its last report stays, because its epoch may be the highest.
    fn record_missed_poll(&mut self, index: usize) {
        if let Some(vote) = self.by_sentinel.get_mut(&index) {
            vote.is_reachable = false;
        }
    }

    /// Brings the standings up to date with the votes, and then the primary.
    ///
    /// The order matters, because each step uses the standings that the one before has left. `self.primary` is assigned
    /// last, so all three steps still see the previous primary.
    fn reelect(&mut self) {
        self.trust_newcomers();
        self.accept_restart();
        self.primary = self.elect();
    }

    /// Trusts each new, reachable sentinel, unless it would outvote one that vouches for another server.
    ///
    /// A new sentinel may have been down since before the others restarted, so its high epoch proves nothing.
    fn trust_newcomers(&mut self) {
        let mut undisputed = Vec::new();
        for (index, vote) in &self.by_sentinel {
            if vote.is_reachable && vote.standing == Standing::New && !self.would_outvote_rival(&vote.report) {
                undisputed.push(*index);
            }
        }

        for (index, vote) in &mut self.by_sentinel {
            if undisputed.contains(index) {
                vote.standing = Standing::Trusted;
            }
        }
    }

    /// Returns whether a report's epoch is at least that of a reachable sentinel that vouches for another server.
    fn would_outvote_rival(&self, report: &Report) -> bool {
        self.rivals(&report.address).any(|rival| rival.report.vouches && rival.report.epoch <= report.epoch)
    }

    /// Lets a restarted sentinel overrule the unreachable ones, if no reachable sentinel contradicts it.
    ///
    /// After an operator has promoted a server manually, the epoch of a dead sentinel would otherwise win for good.
    fn accept_restart(&mut self) {
        let Some(restart) = self.undisputed_restart().cloned() else {
            return;
        };

        for vote in self.by_sentinel.values_mut() {
            let contradicts_restart = !vote.names(&restart.address) || vote.report.epoch > restart.epoch;
            if !vote.is_reachable && contradicts_restart {
                vote.standing = Standing::Outdated;
            }
        }

        // A reachable sentinel may still name the same server with a higher epoch from before the restart. If it falls
        // silent later, the restart has to overrule it then. So a sentinel stays `Restarted` until its epoch is
        // highest.
        let highest_epoch = self.leading_vote().map(|vote| vote.report.epoch);
        for vote in self.by_sentinel.values_mut() {
            let has_highest_epoch = Some(vote.report.epoch) == highest_epoch;
            if vote.is_reachable && vote.standing == Standing::Restarted && has_highest_epoch {
                vote.standing = Standing::Trusted;
            }
        }
    }

    /// Returns the report of a reachable, restarted sentinel that vouches for its server and has no rivals.
    fn undisputed_restart(&self) -> Option<&Report> {
        self.reachable()
            .filter(|vote| vote.standing == Standing::Restarted)
            .map(|vote| &vote.report)
            .find(|report| report.vouches && self.rivals(&report.address).next().is_none())
    }

    /// Returns the server of the leading vote, unless a reachable sentinel vetoes it.
    fn elect(&self) -> Option<Address> {
        let leader = &self.leading_vote()?.report;
        if self.reachable().any(|vote| self.vetoes(vote, leader)) {
            return None;
        }
        Some(leader.address.clone())
    }

    /// Returns whether `vote` makes it unsafe to send calls to the server of the `leader`.
    fn vetoes(&self, vote: &Vote, leader: &Report) -> bool {
        if vote.standing == Standing::Outdated {
            return false;
        }

        // A sentinel with an unknown history names another server. Either its report is from before a restart, or the
        // others have missed a failover, and the store cannot tell which. It blocks calls if it vouches for its server.
        // A higher epoch alone is weaker evidence: it prevents a primary from being elected, but does not unseat one.
        if vote.standing == Standing::New && !vote.names(&leader.address) {
            let may_be_newer = self.primary.is_none() && vote.report.epoch > leader.epoch;
            return vote.report.vouches || may_be_newer;
        }

        // A promotion in the leader's epoch is replacing the leader's server, which will discard the writes that it
        // accepts from now on. A promotion in another epoch concerns another configuration.
        vote.report.is_promoting && vote.report.epoch == leader.epoch
    }

    /// Returns the vote with the highest epoch that counts.
    ///
    /// In a tie, a vote for the current primary wins, and then that of a reachable sentinel.
    fn leading_vote(&self) -> Option<&Vote> {
        let counts = |vote: &&Vote| matches!(vote.standing, Standing::Trusted | Standing::Restarted);
        self.by_sentinel.values().filter(counts).max_by_key(|vote| {
            let names_current_primary = self.primary() == Some(&vote.report.address);
            (vote.report.epoch, names_current_primary, vote.is_reachable)
        })
    }

    /// Returns the votes of the reachable sentinels that name another server than `address`, and are not outdated.
    fn rivals(&self, address: &Address) -> impl Iterator<Item = &Vote> {
        self.reachable().filter(move |vote| vote.standing != Standing::Outdated && !vote.names(address))
    }

    fn reachable(&self) -> impl Iterator<Item = &Vote> {
        self.by_sentinel.values().filter(|vote| vote.is_reachable)
    }
}

impl Vote {
    /// Returns whether the sentinel's last report names this server as the primary.
    fn names(&self, address: &Address) -> bool {
        self.report.address == *address
    }

    /// Returns the standing that the sentinel has once `next` replaces its last report.
    fn standing_after(&self, next: &Report) -> Standing {
        let last = &self.report;
        if next.epoch > last.epoch {
            // A failover after a restart still has a low epoch, which older reports may exceed.
            return if self.standing == Standing::Restarted { Standing::Restarted } else { Standing::Trusted };
        }

        // After a missed poll, a lower age may only mean that the sentinel's process restarted with its old
        // configuration.
        let has_age_dropped = match (last.role_age_millis, next.role_age_millis) {
            (Some(last_age), Some(next_age)) => self.is_reachable && next_age < last_age,
            _ => false,
        };
        // A restart from epoch 0 does not lower the epoch, so the other signs count too.
        let has_restarted =
            next.epoch < last.epoch || next.address != last.address || self.was_removed || has_age_dropped;
        if has_restarted { Standing::Restarted } else { self.standing }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays lines such as `0 3A > A`: sentinel 0 reports server A in epoch 3, and then A is the primary. After the
    /// server, `?` means that the sentinel does not vouch, and `!` that it is promoting a replica. `-` means no reply
    /// or no primary, and `x` means that the sentinel no longer monitors the name. `replica B > A` means that server B
    /// turns out to be a replica.
    #[track_caller]
    fn play(lines: &[&str]) {
        let mut votes = Votes::default();
        for line in lines {
            let (replies, primary) = line.split_once(" > ").unwrap();
            match replies.strip_prefix("replica ") {
                Some(server) => votes.record_replica(&(server.to_owned(), 0)),
                None => votes.update(replies.split(", ").map(parse)),
            }
            assert_eq!(votes.primary().map_or("-", |(host, _)| host), primary, "{line}: {votes:?}");
        }
    }

    fn parse(reply: &str) -> (usize, PollResult) {
        let said = match &reply[2..] {
            "-" => PollResult::Unreachable,
            "x" => PollResult::NotMonitored,
            text => PollResult::Report(Report {
                epoch: text[..1].parse().unwrap(),
                address: (text[1..2].to_owned(), 0),
                is_promoting: text.ends_with('!'),
                vouches: text.len() == 2,
                role_age_millis: None,
            }),
        };
        (reply[..1].parse().unwrap(), said)
    }

    #[test]
    fn a_sentinel_that_is_behind_or_gone_neither_leads_back_nor_blocks() {
        play(&["0 0A > A", "1 0A! > -", "1 - > A", "1 1B > B", "1 - > B", "0 0A! > B", "0 0A > B", "2 0A > B"]);
    }

    #[test]
    fn a_restart_of_the_epochs_outdates_the_silent_sentinels_until_they_learn_something() {
        play(&["0 3A, 1 3A > A", "1 - > A", "0 0B? > A", "0 0B > B", "1 3A > B", "0 - > B", "0 1C > C", "1 4D > D"]);
        play(&["0 3A, 1 3A > A", "0 0B > A", "1 - > B"]);
        play(&["0 0A, 1 0A > A", "0 0B > A", "1 0B > B"]);
        play(&["0 3A, 1 3A > A", "0 0A > A", "1 - > A", "0 1B > B"]);
        play(&["0 0A, 1 0A > A", "1 1B > B", "1 - > B", "0 x > B", "0 0A > A"]);
    }

    #[test]
    fn a_sentinel_that_lost_its_configuration_does_not_outvote_the_living_or_a_later_failover() {
        play(&["0 1B, 1 1B > B", "0 - > B", "0 0A > B", "1 1B? > B", "0 1B > B", "1 2C > C", "1 - > C"]);
        play(&["0 1B, 1 1B > B", "0 0A > B", "1 2C > C", "1 - > C"]);
    }

    #[test]
    fn a_sentinel_with_an_unknown_history_stops_calls_but_leads_nowhere_else() {
        play(&["0 0B > B", "1 3A? > B", "1 3A > -", "1 - > B"]);
        play(&["0 0A, 1 1B? > -", "0 1B > B"]);
        play(&["0 0A, 1 0B > -", "0 0A? > B"]);
    }

    #[test]
    fn a_new_sentinel_with_a_lower_epoch_blocks_no_calls() {
        play(&["0 1B > B", "1 0A > B"]);
    }

    #[test]
    fn another_server_in_the_same_epoch_counts_as_a_restart() {
        play(&["0 0A, 1 0A > A", "1 - > A", "0 0B > B"]);
    }

    #[test]
    fn a_restart_outdates_a_higher_epoch_of_the_same_server_too() {
        play(&["0 3A, 1 3A > A", "1 - > A", "0 0A > A", "0 1B? > B"]);
    }

    #[test]
    fn a_restart_stays_pending_while_a_reachable_sentinel_names_another_server() {
        play(&["0 0A, 1 0A, 2 0A > A", "2 1B > B", "2 - > B", "0 0C > B"]);
        play(&["0 3A, 1 3A > A", "0 0B > A", "0 1C > A", "1 - > C"]);
        play(&["0 3A, 1 3A > A", "0 0B > A", "1 3A > A", "1 - > B"]);
    }

    #[test]
    fn an_accepted_restart_does_not_outdate_a_later_failover() {
        play(&["0 3A, 1 3A, 2 3A > A", "2 - > A", "0 0B, 1 0B > B", "1 1C > C", "1 - > C"]);
    }

    #[test]
    fn an_outdated_sentinel_blocks_neither_calls_nor_another_restart() {
        play(&["0 0A, 1 0A, 2 0A > A", "1 -, 2 - > A", "0 0B > B", "1 0A > B", "2 0B > B", "1 0A! > B"]);
        play(&["0 3A, 1 3A, 2 3A > A", "1 - > A", "0 0B, 2 0B > B", "1 3A > B", "2 1C > C", "2 - > C", "0 0D > D"]);
    }

    #[test]
    fn a_server_that_is_a_replica_loses_only_the_votes_of_its_own_silent_sentinels() {
        play(&["0 0A, 1 0A, 2 0A > A", "1 1B, 2 2C > C", "1 -, 2 - > C", "replica C > B", "replica B > A"]);
        play(&["0 0A, 1 0A > A", "1 1B > B", "replica B > B"]);
    }

    #[test]
    fn an_outdated_sentinel_counts_again_if_no_other_vote_is_left() {
        play(&["0 3A, 1 3A > A", "1 - > A", "0 0B > B", "1 3A > B", "0 - > B", "replica B > A"]);
    }
}
