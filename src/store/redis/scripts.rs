//! The Lua scripts that read and write records, each followed by the function that builds its command.
//!
//! A *record* is the Redis string in `KEYS[1]`, which holds the state of one idempotency key. Each script is one atomic
//! operation on it. [`record`] defines the format, where `unsettled` has the name `kept_for`. The scripts find the
//! fields by position:
//!
//! ```text
//! 1 STARTED <token> <fingerprint> <attempt> <unsettled>[\n<steps>]
//! 1 COMPLETED <token> <fingerprint> <attempt> <status>\n<response>
//!             |------------ owner ----------|
//! ```
//!
//! * The *token* is the random ID of the request that owns the record. Most scripts get the expected state and token as
//!   `ARGV[1]`, and reply with 0 unless the record starts with that text. So a request that was replaced changes
//!   nothing.
//! * The *lease* is the time for which the request owns a started record, and `unsettled` is the milliseconds for which
//!   the record is kept after that. The TTL is their sum. Once it has fallen to `unsettled`, the record is *abandoned*.
//! * The *steps* are the handler's saved progress.
//!
//! Upper-case words in a script are placeholders, which [`expand`] replaces wherever they occur. The main ones are:
//!
//! | placeholder                                 | value                                                     |
//! | ------------------------------------------- | --------------------------------------------------------- |
//! | `STARTED`, `COMPLETED`                      | the text before the token; with `#`, its length           |
//! | `TOKEN`, `OWNER`                            | the length of the token, and of the whole owner           |
//! | `STEPS`                                     | the length of a started record without its steps          |
//! | `TOKEN_END`, `STARTED_END`, `COMPLETED_END` | the offset of the last byte of the token, or of the owner |
//! | `CONFIRM`                                   | the Lua code in [`CONFIRM`]                               |
//!
//! `SET` rejects a TTL of 0, so a script that is given that TTL deletes the record instead. A full server may refuse a
//! new key, but must not refuse the response of a request that has already run. So the later scripts that use `SET`
//! have the flag `allow-oom`.

use std::{sync::OnceLock, time::Duration};

use redis::{Cmd, RedisResult, Value, from_redis_value};

use super::record::{self, COMPLETED, HEAD_END, OWNER_LEN, STARTED, STARTED_LEN, STEPS_START, TOKEN_LEN};
use crate::{
    response::{StoredResponse, version},
    store::{Claim, Fenced, Lease, StoreError, Token},
};

/// Makes a request the owner of a record, if it may have it. `ARGV[1]` is the new record, and `ARGV[2]` its TTL.
///
/// | the stored record                         | the script                         | reply            |
/// | ----------------------------------------- | ---------------------------------- | ---------------- |
/// | does not exist                            | writes the new record              | 1                |
/// | is completed                              | changes nothing                    | its text         |
/// | is abandoned, with the token in `ARGV[3]` | takes it over, and keeps its steps | the new attempt  |
/// | is any other started record               | leaves it as it is                 | its text and TTL |
///
/// A takeover increments the attempt number, which is the last ten digits of the owner. If the record already has the
/// new token, an earlier try of this call has written it, and the script runs [`CONFIRM`].
static CLAIM: Script = Script::new(
    r"
local key = KEYS[1]
local record = redis.call('GET', key)
local new = ARGV[1]
local attempt = 1
if record then
    if string.sub(record, 1, #STARTED) ~= STARTED then return record end
    local expires = redis.call('PTTL', key)
    local unsettled = tonumber(string.sub(record, #STARTED + OWNER + 2, STEPS))
    local token = string.sub(record, #STARTED + 1, #STARTED + TOKEN)
    if not unsettled or expires < 0 or expires > unsettled or token ~= ARGV[3] then
        if token == string.sub(new, #STARTED + 1, #STARTED + TOKEN) then
            CONFIRM
        end
        return {record, expires}
    end
    attempt = tonumber(string.sub(record, #STARTED + OWNER - 9, #STARTED + OWNER)) + 1
    local fields = string.sub(new, #STARTED + OWNER + 1)
    new = string.sub(new, 1, #STARTED + OWNER - 10) .. string.format('%010d', attempt) .. fields .. string.sub(record, STEPS + 1)
end
if ARGV[2] == '0' then
    redis.call('DEL', key)
else
    redis.call('SET', key, new, 'PX', ARGV[2])
end
return attempt
",
);

pub(super) fn claim(key: &str, claim: &Claim, sent_as: SentAs) -> Cmd {
    let replaced_token = match claim.replaces {
        Some(token) => token.as_uuid().hyphenated().to_string(),
        // No record has an empty token, so the claim takes over nothing.
        None => String::new(),
    };

    let mut command = CLAIM.command(key, sent_as, 0);
    command.arg(record::started_text(claim)); // ARGV[1]
    command.arg(record::ttl_millis(claim.lease)); // ARGV[2]
    command.arg(replaced_token); // ARGV[3]
    command
}

/// Reads a record. Replies with nil if there is none, and otherwise with a form that [`record::parse`] reads.
static LOOKUP: Script = Script::new(
    r"
local record = redis.call('GET', KEYS[1])
if not record or string.sub(record, 1, #STARTED) ~= STARTED then return record end
return {record, redis.call('PTTL', KEYS[1])}
",
);

pub(super) fn lookup(key: &str) -> Cmd {
    LOOKUP.command(key, SentAs::Text, 0)
}

/// Renews the lease of a started record, and replaces its steps. [`parse_fenced`] reads the reply.
///
/// The stored steps stay if `ARGV[4]` is empty. They also stay if they have a higher [`version`] than the new ones,
/// because a delayed renewal would otherwise erase newer progress. A version is the bytes `MARK` followed by digits.
static RENEW: Script = Script::new(
    r"#!lua flags=allow-oom
local key = KEYS[1]
local head = redis.call('GETRANGE', key, '0', 'STARTED_END')
if string.sub(head, 1, #ARGV[1]) ~= ARGV[1] then return 0 end
if ARGV[3] == '0' then
    redis.call('DEL', key)
else
    local steps = ARGV[4]
    local function version(text)
        return string.sub(text, 1, MARK_LENGTH) == MARK and tonumber(string.sub(text, MARK_LENGTH + 1))
    end
    local new = version(string.sub(steps, NEW_VERSION))
    local stored = new and version(redis.call('GETRANGE', key, STORED_VERSION))
    if steps == '' or stored and new < stored then steps = redis.call('GETRANGE', key, 'STEPS', '-1') end
    redis.call('SET', key, head .. ' ' .. ARGV[2] .. steps, 'PX', ARGV[3])
end
return 1
",
);

pub(super) fn renew(key: &str, token: Token, lease: Lease, steps: Option<&StoredResponse>, sent_as: SentAs) -> Cmd {
    let new_steps = match steps {
        Some(steps) => record::started_tail(steps),
        // An empty argument leaves the stored steps as they are.
        None => Vec::new(),
    };

    let mut command = RENEW.command(key, sent_as, new_steps.len());
    command.arg(record::started_prefix(token)); // ARGV[1]
    command.arg(record::kept_for_field(lease.unsettled)); // ARGV[2]
    command.arg(record::ttl_millis(lease)); // ARGV[3]
    command.arg(new_steps); // ARGV[4]
    command
}

/// Completes a started record, in one of two ways that the length of `ARGV[1]` selects.
///
/// * [`complete_if_equal`] passes whole records, and the script emulates `SET … IFEQ` for servers that lack it. That
///   takes a fifth less time, because Lua does not copy the response. The reply is 1, or nil if the record differs.
/// * [`complete`] passes only the token and the response, and [`parse_fenced`] reads the reply. A record that this
///   token has already completed counts as a success, because the reply to an earlier try may have been lost.
///
/// The first branch of the script is the first way. A whole started record has `STEPS` bytes, and a prefix is shorter.
static COMPLETE: Script = Script::new(
    r"#!lua flags=allow-oom
local key = KEYS[1]
if #ARGV[1] == STEPS then
    if redis.call('GET', key) ~= ARGV[1] then return false end
    redis.call('SET', key, ARGV[2], 'PX', ARGV[3])
    return 1
end
local head = redis.call('GETRANGE', key, '0', 'COMPLETED_END')
if string.sub(head, 1, #ARGV[1]) ~= ARGV[1] then
    if string.sub(head, 1, #COMPLETED + TOKEN) ~= COMPLETED .. string.sub(ARGV[1], -TOKEN) then return 0 end
    CONFIRM
    return 1
end
if ARGV[3] == '0' then
    redis.call('DEL', key)
else
    redis.call('SET', key, COMPLETED .. string.sub(head, #STARTED + 1, #STARTED + OWNER) .. ARGV[2], 'PX', ARGV[3])
end
return 1
",
);

/// Returns the command that completes a record only if its whole text is still `started_text`.
pub(super) fn complete_if_equal(
    key: &str,
    started_text: &str,
    response: &StoredResponse,
    ttl_millis: u64,
    sent_as: SentAs,
) -> Cmd {
    let mut command = COMPLETE.command(key, sent_as, response.as_encoded().len());
    command.arg(started_text); // ARGV[1]
    command.arg(record::completed_text(started_text, response)); // ARGV[2]
    command.arg(ttl_millis); // ARGV[3]
    command
}

/// Returns the command that completes a record if it has this fencing token.
pub(super) fn complete(key: &str, token: Token, response: &StoredResponse, ttl_millis: u64, sent_as: SentAs) -> Cmd {
    let mut command = COMPLETE.command(key, sent_as, response.as_encoded().len());
    command.arg(record::started_prefix(token)); // ARGV[1]
    command.arg(record::completed_tail(response)); // ARGV[2]
    command.arg(ttl_millis); // ARGV[3]
    command
}

/// Deletes a started record. [`parse_fenced`] reads the reply.
static RELEASE: Script = Script::new(
    r"
local head = redis.call('GETRANGE', KEYS[1], '0', 'TOKEN_END')
if head ~= ARGV[1] then return 0 end
redis.call('DEL', KEYS[1])
return 1
",
);

pub(super) fn release(key: &str, token: Token) -> Cmd {
    // If a server lacks a script, other writes are resent with its text. A release is never resent, so it always
    // carries the text.
    let mut command = RELEASE.command(key, SentAs::Text, 0);
    command.arg(record::started_prefix(token)); // ARGV[1]
    command
}

/// Replaces the response of a completed record, and keeps its token and its TTL. [`parse_fenced`] reads the reply.
static ERASE: Script = Script::new(
    r"#!lua flags=allow-oom
local head = redis.call('GETRANGE', KEYS[1], '0', 'COMPLETED_END')
if string.sub(head, 1, #ARGV[1]) ~= ARGV[1] then return 0 end
redis.call('SET', KEYS[1], head .. ARGV[2], 'KEEPTTL')
return 1
",
);

pub(super) fn erase(key: &str, token: Token, replacement: &StoredResponse) -> Cmd {
    let mut command = ERASE.command(key, SentAs::Text, replacement.as_encoded().len());
    command.arg(record::completed_prefix(token)); // ARGV[1]
    command.arg(record::completed_tail(replacement)); // ARGV[2]
    command
}

/// Deletes a completed record. [`parse_fenced`] reads the reply.
static FORGET: Script = Script::new(
    r"
local head = redis.call('GETRANGE', KEYS[1], '0', 'COMPLETED_END')
if string.sub(head, 1, #ARGV[1]) ~= ARGV[1] then return 0 end
redis.call('DEL', KEYS[1])
return 1
",
);

pub(super) fn forget(key: &str, token: Token) -> Cmd {
    let mut command = FORGET.command(key, SentAs::Text, 0);
    command.arg(record::completed_prefix(token)); // ARGV[1]
    command
}

/// Replaces the token, the response and the TTL of a completed record. [`parse_fenced`] reads the reply.
static AMEND: Script = Script::new(
    r"#!lua flags=allow-oom
local head = redis.call('GETRANGE', KEYS[1], '0', 'COMPLETED_END')
if string.sub(head, 1, #ARGV[1]) ~= ARGV[1] then return 0 end
if ARGV[4] == '0' then
    redis.call('DEL', KEYS[1])
else
    redis.call('SET', KEYS[1], ARGV[2] .. string.sub(head, #ARGV[1] + 1) .. ARGV[3], 'PX', ARGV[4])
end
return 1
",
);

pub(super) fn amend(key: &str, token: Token, new_token: Token, response: &StoredResponse, retention: Duration) -> Cmd {
    let mut command = AMEND.command(key, SentAs::Text, response.as_encoded().len());
    command.arg(record::completed_prefix(token)); // ARGV[1]
    command.arg(record::completed_prefix(new_token)); // ARGV[2]
    command.arg(record::completed_tail(response)); // ARGV[3]
    command.arg(record::millis(retention)); // ARGV[4]
    command
}

/// Changes how long an abandoned record is kept after its lease. [`parse_fenced`] reads the reply.
///
/// `since` is the time since the lease ended. The new TTL is the new duration minus `since`, so that end does not move.
static KEEP: Script = Script::new(
    r"#!lua flags=allow-oom
local record = redis.call('GET', KEYS[1])
if not record or string.sub(record, 1, #ARGV[1]) ~= ARGV[1] then return 0 end
local expires = redis.call('PTTL', KEYS[1])
local since = tonumber(string.sub(record, #STARTED + OWNER + 2, STEPS)) - expires
if expires < 0 or since < 0 then return 0 end
local new = string.sub(record, 1, #STARTED + OWNER + 1) .. ARGV[2] .. string.sub(record, STEPS + 1)
redis.call('SET', KEYS[1], new, 'PX', string.format('%.0f', tonumber(ARGV[2]) - since))
return 1
",
);

pub(super) fn keep(key: &str, token: Token, kept_for: Duration) -> Cmd {
    let mut command = KEEP.command(key, SentAs::Text, 0);
    command.arg(record::started_prefix(token)); // ARGV[1]
    command.arg(record::kept_for_field(kept_for)); // ARGV[2]
    command
}

/// Reads the reply of a script that writes only if the record has the caller's fencing token.
pub(super) fn parse_fenced(reply: &Value) -> Result<Fenced, StoreError> {
    match reply {
        Value::Int(0) => Ok(Fenced::Lost),
        Value::Int(1) => Ok(Fenced::Applied),
        // The error omits the reply, because it may contain a stored response.
        _ => Err(StoreError::unavailable("Redis replied with something other than 0 or 1")),
    }
}

/// Reads a record for a listing. Replies with the fields of a [`ListedRecord`], or with nil if the record is gone.
///
/// A key of another type counts as gone. If the text cannot be read for any other reason, the script fails with
/// `NOPERM`. The listing then reads the record without a script, and so gets the server's own error.
static SUMMARY: Script = Script::new(
    r"
local expires = redis.call('PTTL', KEYS[1])
if expires == -2 then return false end
local head = redis.pcall('GETRANGE', KEYS[1], '0', 'HEAD_END')
if type(head) ~= 'string' then
    if string.find(head.err, 'WRONGTYPE', 1, true) then return false end
    return redis.error_reply('NOPERM the script cannot read the record')
end
return {head, tonumber(redis.pcall('STRLEN', KEYS[1])) or 0, expires}
",
);

pub(super) fn summary(key: &str) -> Cmd {
    SUMMARY.command(key, SentAs::Text, 0)
}

/// What a listing reads of a record.
pub(super) struct ListedRecord {
    /// The record's text up to [`HEAD_END`].
    pub(super) head: Vec<u8>,
    /// The length of the whole record, or 0 if the Redis user may not run `STRLEN`.
    pub(super) len: u64,
    /// The server's reply to `PTTL`.
    pub(super) ttl_millis: i64,
}

/// Reads the reply to [`summary`]. Returns `None` if the record is gone.
pub(super) fn parse_summary(reply: Value) -> RedisResult<Option<ListedRecord>> {
    let fields: Option<(Vec<u8>, u64, i64)> = from_redis_value(reply)?;
    Ok(fields.map(|(head, len, ttl_millis)| ListedRecord { head, len, ttl_millis }))
}

/// How a command tells the server which script to run.
#[derive(Debug, Clone, Copy)]
pub(super) enum SentAs {
    /// `EVALSHA`, which is short, but fails if the server has not cached the script.
    Hash,
    /// `EVAL`, which always works, and caches the script.
    Text,
}

/// A script whose placeholders are replaced on first use.
struct Script {
    template: &'static str,
    expanded: OnceLock<Expanded>,
}

/// The text that a server runs, and the hash under which it caches that text.
struct Expanded {
    text: String,
    hash: String,
}

impl Script {
    const fn new(template: &'static str) -> Self {
        Self { template, expanded: OnceLock::new() }
    }

    /// Starts a command that runs the script on `key`, with room for a response or steps of `payload_len` bytes.
    fn command(&self, key: &str, sent_as: SentAs, payload_len: usize) -> Cmd {
        let expanded = self.expanded.get_or_init(|| expand(self.template));
        let (name, script) = match sent_as {
            SentAs::Hash => ("EVALSHA", &expanded.hash),
            SentAs::Text => ("EVAL", &expanded.text),
        };
        let key_count = 1;

        let mut command = empty_command(script.len() + key.len() + payload_len);
        command.arg(name).arg(script).arg(key_count).arg(key);
        command
    }
}

/// Returns a command with room for a record's fixed fields and `extra_len` more bytes, to avoid reallocations.
pub(super) fn empty_command(extra_len: usize) -> Cmd {
    const USUAL_ARGUMENTS: usize = 7;
    const FIXED_BYTES: usize = 448;
    Cmd::with_capacity(USUAL_ARGUMENTS, FIXED_BYTES + extra_len)
}

/// Sets the key's expiry to the value that it already has, so that a following `WAIT` has a write to wait for.
///
/// Suppose that a write succeeds, its connection breaks, and it is resent on a new one. The script then has nothing to
/// change. But `WAIT` covers only the writes of its own connection, so it could succeed before any replica has the
/// record.
const CONFIRM: &str = r"
local expires = redis.call('PEXPIRETIME', key)
if expires >= 0 then redis.call('PEXPIREAT', key, expires) end
";

/// Replaces the placeholders in a script.
///
/// The values are inserted as literals, because a script runs from its start each time and would have to set variables
/// again. Lua's positions count from 1, and those of `GETRANGE` from 0. Both include their end. The scripts pass
/// positions to `GETRANGE` as strings, because Redis is slow with numbers as arguments.
fn expand(template: &str) -> Expanded {
    let escaped_mark: String = version::MARK.iter().map(|byte| format!(r"\{byte}")).collect();

    // These are replaced in order, as plain text. So a name has to come before any name that it contains: `TOKEN_END`
    // before `TOKEN`, and `#STARTED` before `STARTED`.
    let placeholders = [
        ("CONFIRM", CONFIRM.trim().to_owned()),
        // The range of the version in new steps, which start with a line break, for `string.sub`.
        ("NEW_VERSION", format!("{}, {}", version::START + 2, version::END + 1)),
        // The range of the version in a stored record, for `GETRANGE`.
        ("STORED_VERSION", format!("'{}', '{}'", STEPS_START + version::START, STEPS_START + version::END - 1)),
        // The bytes that precede the digits of a version.
        ("MARK_LENGTH", version::MARK.len().to_string()),
        ("MARK", format!("'{escaped_mark}'")),
        // The last byte of the owner in a started and in a completed record, for `GETRANGE`.
        ("STARTED_END", (STARTED.len() + OWNER_LEN - 1).to_string()),
        ("COMPLETED_END", (COMPLETED.len() + OWNER_LEN - 1).to_string()),
        // The length of a started record without its steps.
        ("STEPS", STARTED_LEN.to_string()),
        // The last byte that a listing reads, and the last byte of a started record's token, for `GETRANGE`.
        ("HEAD_END", HEAD_END.to_string()),
        ("TOKEN_END", (STARTED.len() + TOKEN_LEN - 1).to_string()),
        // The text with which a record starts in each state, and its length.
        ("#STARTED", STARTED.len().to_string()),
        ("#COMPLETED", COMPLETED.len().to_string()),
        ("STARTED", format!("'{STARTED}'")),
        ("COMPLETED", format!("'{COMPLETED}'")),
        // The lengths of the owner (token, fingerprint and attempt number), and of the token alone.
        ("OWNER", OWNER_LEN.to_string()),
        ("TOKEN", TOKEN_LEN.to_string()),
    ];

    let mut text = template.to_owned();
    for (placeholder, value) in placeholders {
        text = text.replace(placeholder, &value);
    }
    let hash = redis::Script::new(&text).get_hash().to_owned();
    Expanded { text, hash }
}
