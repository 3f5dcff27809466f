//! Decides which server is the primary when sentinels disagree.
//!
//! The highest epoch wins, even if its sentinel no longer replies. Otherwise a sentinel that has missed a failover
//! would send the store back to the old primary, which lacks the newest keys. However, epochs restart at 0 when a
//! sentinel gets a new `SENTINEL MONITOR` command or loses its configuration. So an epoch counts only until a report
//! shows that it is outdated.

use std::collections::BTreeMap;

pub(super) type Address = (String, u16);

/// What one sentinel knows about the primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Report {
    /// The configuration epoch, which increases with each failover.
    pub(super) epoch: u64,
    pub(super) address: Address,
    pub(super) is_promoting: bool,
    /// Whether the sentinel can reach that server, and the server has reported that it is a primary.
    pub(super) vouches: bool,
    /// For how many milliseconds the sentinel has considered that server a primary, if it does.
    pub(super) age: Option<u64>,
}

/// The result of polling a sentinel.
#[derive(Debug)]
pub(super) enum Reply {
    Report(Report),
    /// The sentinel does not monitor the primary's name.
    Removed,
    Silence,
}

/// The last report of each sentinel, by the sentinel's index, and the primary that the reports elect.
#[derive(Debug, Default)]
pub(super) struct Votes {
    votes: BTreeMap<usize, Vote>,
    primary: Option<Address>,
}

#[derive(Debug)]
struct Vote {
    report: Report,
    standing: Standing,
    /// Whether the sentinel sent this report in the latest poll.
    is_living: bool,
    was_removed: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// The sentinel's history is unknown, so its epoch may date from before the epochs restarted.
    New,
    Trusted,
    /// The sentinel has restarted its epochs, so another sentinel's higher epoch is not necessarily newer.
    Restarted,
    /// The report was overruled. The sentinel counts again when it names another server or epoch.
    Outdated,
}

impl Votes {
    /// Returns the primary, unless it is being replaced or disputed.
    pub(super) fn primary(&self) -> Option<&Address> {
        self.primary.as_ref()
    }

    /// Returns whether the sentinels that reply all name other servers than this one.
    pub(super) fn rests_on_memory(&self, address: &Address) -> bool {
        let mut living = self.votes.values().filter(|vote| vote.is_living).peekable();
        living.peek().is_some() && living.all(|vote| vote.report.address != *address)
    }

    /// Records the replies of these sentinels.
    pub(super) fn update(&mut self, replies: impl IntoIterator<Item = (usize, Reply)>) {
        replies.into_iter().for_each(|(number, reply)| self.note(number, reply));
        self.trust_newcomers();
        self.accept_restart();
        self.primary = self.elect();
    }

    /// Records that a server is a replica, which overrules the unreachable sentinels that reported it as the primary.
    pub(super) fn demote(&mut self, address: &Address) {
        self.votes.retain(|_, vote| vote.is_living || vote.report.address != *address);
        if self.newest().is_none() {
            self.votes.values_mut().for_each(|vote| vote.standing = Standing::New);
        }
        self.update([]);
    }

    fn note(&mut self, number: usize, reply: Reply) {
        let Reply::Report(report) = reply else {
            if let Some(vote) = self.votes.get_mut(&number) {
                vote.is_living = false;
                vote.was_removed |= matches!(reply, Reply::Removed);
            }
            return;
        };
        let standing = self.votes.get(&number).map_or(Standing::New, |last| last.standing_after(&report));
        let is_failover =
            standing == Standing::Trusted && self.votes.values().all(|vote| vote.report.epoch < report.epoch);
        if is_failover {
            // This failover is newer than every restart seen so far.
            let restarted = self.votes.values_mut().filter(|vote| vote.standing == Standing::Restarted);
            restarted.for_each(|vote| vote.standing = Standing::Trusted);
        }
        self.votes.insert(number, Vote { report, standing, is_living: true, was_removed: false });
    }

    /// Trusts a new sentinel, unless it would outvote one that vouches for another server.
    fn trust_newcomers(&mut self) {
        let is_disputed = |new: &Vote| {
            self.rivals(&new.report.address).any(|rival| rival.report.vouches && rival.report.epoch <= new.report.epoch)
        };
        let new = self.votes.iter().filter(|(_, vote)| vote.is_living && vote.standing == Standing::New);
        let trusted: Vec<_> = new.filter(|(_, vote)| !is_disputed(vote)).map(|(number, _)| *number).collect();
        for number in trusted {
            self.votes.entry(number).and_modify(|vote| vote.standing = Standing::Trusted);
        }
    }

    /// Marks unreachable sentinels as outdated, if a restarted sentinel vouches for another server and no reachable
    /// sentinel contradicts it.
    fn accept_restart(&mut self) {
        let mut restarted = self.votes.values().filter(|vote| vote.is_living && vote.standing == Standing::Restarted);
        let Some(leader) = restarted.find(|vote| vote.report.vouches && self.rivals(&vote.report.address).count() == 0)
        else {
            return;
        };
        let Report { epoch, address, .. } = leader.report.clone();
        for vote in self.votes.values_mut().filter(|vote| !vote.is_living) {
            if vote.report.address != address || vote.report.epoch > epoch {
                vote.standing = Standing::Outdated;
            }
        }
        // While a reachable sentinel still has a higher epoch from before the restart, the restart may have to outdate
        // it later.
        let highest = self.newest().map(|vote| vote.report.epoch);
        for vote in self.votes.values_mut().filter(|vote| vote.is_living && vote.standing == Standing::Restarted) {
            if Some(vote.report.epoch) == highest {
                vote.standing = Standing::Trusted;
            }
        }
    }

    fn elect(&self) -> Option<Address> {
        let newest = &self.newest()?.report;
        let objects = |vote: &Vote| {
            let Report { epoch, address, is_promoting, vouches, .. } = &vote.report;
            match vote.standing {
                // Either that sentinel is from before a restart, or the others have missed a failover.
                Standing::New if *address != newest.address => {
                    *vouches || (self.primary.is_none() && *epoch > newest.epoch)
                }
                Standing::Outdated => false,
                _ => *is_promoting && *epoch == newest.epoch,
            }
        };
        (!self.votes.values().any(|vote| vote.is_living && objects(vote))).then(|| newest.address.clone())
    }

    /// Returns the vote with the highest epoch that counts. In a tie, the current primary wins.
    fn newest(&self) -> Option<&Vote> {
        let counted =
            self.votes.values().filter(|vote| matches!(vote.standing, Standing::Trusted | Standing::Restarted));
        counted.max_by_key(|vote| (vote.report.epoch, self.primary() == Some(&vote.report.address), vote.is_living))
    }

    /// Returns the reachable sentinels that report another server.
    fn rivals(&self, address: &Address) -> impl Iterator<Item = &Vote> {
        let living = self.votes.values().filter(|vote| vote.is_living && vote.standing != Standing::Outdated);
        living.filter(move |vote| vote.report.address != *address)
    }
}

impl Vote {
    fn standing_after(&self, next: &Report) -> Standing {
        let last = &self.report;
        // After a missed poll, a lower age may only mean that the sentinel's process restarted with its old
        // configuration.
        let is_younger = self.is_living && next.age.zip(last.age).is_some_and(|(next, last)| next < last);
        if next.epoch > last.epoch {
            if self.standing == Standing::Restarted { Standing::Restarted } else { Standing::Trusted }
        } else if next.epoch < last.epoch || next.address != last.address || self.was_removed || is_younger {
            Standing::Restarted
        } else {
            self.standing
        }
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
                Some(server) => votes.demote(&(server.to_owned(), 0)),
                None => votes.update(replies.split(", ").map(parse)),
            }
            assert_eq!(votes.primary().map_or("-", |(host, _)| host), primary, "{line}: {votes:?}");
        }
    }

    fn parse(reply: &str) -> (usize, Reply) {
        let said = match &reply[2..] {
            "-" => Reply::Silence,
            "x" => Reply::Removed,
            text => Reply::Report(Report {
                epoch: text[..1].parse().unwrap(),
                address: (text[1..2].to_owned(), 0),
                is_promoting: text.ends_with('!'),
                vouches: text.len() == 2,
                age: None,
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
