//! The command line.

use std::{env, ops::RangeInclusive, process, time::Duration};

use tower_idempotency::Profile;

const HELP: &str = "\
A small payments API in which a charge can be retried without charging twice

  --listen HOST:PORT  where to listen [default: 127.0.0.1:3000]; port 0 takes a free port
  --store URL         where the keys are kept: memory: [default], sqlite:FILE, postgres://…, mysql://…, redis://… or
                      redis+cluster://…, each with the cargo feature of its name; a SQL database keeps the charges too
  --ledger URL        where the charges are kept if the keys are in memory or in Redis: memory: [default] or sqlite:FILE
  --pool N            how many connections to a SQL database the charges may use [default: 10]
  --plain             with a SQL store, use plain mode, which commits a charge and its response separately
  --profile NAME      the conventions for keys and rejections: default, ietf or stripe
  --require-key       reject a charge without a key
  --delay-ms N        how long each charge takes
  --lease-ms N        how long a crash blocks a key [default: 30000]
  --wait-ms N         how long a retry waits while the first request runs; without this, a guest gets 409 at once
  --allow-crash       let the page crash this process
  -h, --help          print this text";

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

#[derive(Debug, Default)]
pub(crate) struct Options {
    pub(crate) listen: String,
    pub(crate) store: String,
    pub(crate) ledger: String,
    pub(crate) pool: u32,
    pub(crate) plain: bool,
    pub(crate) profile: Profile,
    pub(crate) require_key: bool,
    pub(crate) delay: Duration,
    pub(crate) lease: Option<Duration>,
    pub(crate) wait: Option<Duration>,
    pub(crate) allow_crash: bool,
}

impl Options {
    /// Reads the arguments of this process, and exits if they are invalid.
    pub(crate) fn from_args() -> Self {
        Self::parse(env::args().skip(1)).unwrap_or_else(|problem| {
            eprintln!("{problem}\n\n{HELP}");
            process::exit(2)
        })
    }

    fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Self, String> {
        let [listen, store, ledger] = ["127.0.0.1:3000", "memory:", "memory:"].map(str::to_owned);
        let mut options = Self { listen, store, ledger, pool: 10, ..Self::default() };
        while let Some(argument) = arguments.next() {
            let (name, mut attached) = match argument.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (argument.as_str(), None),
            };
            let mut value =
                || attached.take().or_else(|| arguments.next()).ok_or_else(|| format!("{name} needs a value"));
            let number = |value: String, unit: &str, range: RangeInclusive<u64>| {
                let valid = value.parse().ok().filter(|number| range.contains(number));
                valid
                    .ok_or_else(|| format!("{name} takes a number of {unit} from {} to {}", range.start(), range.end()))
            };
            let millis = |value, range| number(value, "milliseconds", range).map(Duration::from_millis);
            match name {
                "--listen" => options.listen = value()?,
                "--store" => options.store = with_lower_case_scheme(value()?),
                "--ledger" => options.ledger = with_lower_case_scheme(value()?),
                "--pool" => options.pool = number(value()?, "connections", 1..=1000)? as u32,
                "--plain" => options.plain = true,
                "--profile" => {
                    options.profile = match value()?.as_str() {
                        "default" => Profile::Default,
                        "ietf" => Profile::Ietf,
                        "stripe" => Profile::Stripe,
                        _ => return Err(format!("{name} takes default, ietf or stripe")),
                    }
                }
                "--require-key" => options.require_key = true,
                "--delay-ms" => options.delay = millis(value()?, 0..=u64::MAX)?,
                "--lease-ms" => options.lease = Some(millis(value()?, 100..=DAY_MS)?),
                "--wait-ms" => options.wait = Some(millis(value()?, 1..=DAY_MS)?),
                "--allow-crash" => options.allow_crash = true,
                "-h" | "--help" => {
                    println!("{HELP}");
                    process::exit(0)
                }
                _ => return Err(format!("there is no option {name}")),
            }
            if attached.is_some() {
                return Err(format!("{name} takes no value"));
            }
        }
        Ok(options)
    }
}

fn with_lower_case_scheme(mut url: String) -> String {
    let end = url.find(':').unwrap_or(0);
    url[..end].make_ascii_lowercase();
    url
}
