//! The Lua scripts that read and write records.
//!
//! Each script is one atomic operation on one key. The claim of a new key needs no script, because `SET … NX GET` is
//! already atomic.

use std::sync::LazyLock;

use super::record::{COMPLETED, HEAD_END, OWNER, STARTED, STEPS, TOKEN};
use crate::response::version;

pub(super) static SCRIPTS: LazyLock<Scripts> = LazyLock::new(Scripts::new);

/// A script, and the hash by which a server finds it.
#[derive(Debug)]
pub(super) struct Script {
    pub(super) text: String,
    pub(super) hash: String,
}

#[derive(Debug)]
pub(super) struct Scripts {
    pub(super) claim: Script,
    pub(super) lookup: Script,
    pub(super) renew: Script,
    pub(super) complete: Script,
    pub(super) release: Script,
    pub(super) erase: Script,
    pub(super) forget: Script,
    pub(super) amend: Script,
    pub(super) keep: Script,
    pub(super) summary: Script,
}

/// Claims a record. Arguments: the started record of a first attempt, its TTL, and the token that the claim replaces,
/// which may be empty.
///
/// Returns the attempt number if the claim is acquired. Otherwise returns the completed record, or the started record
/// and its TTL.
const CLAIM: &str = r"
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
";

/// Reads a record. The reply has the same form as that of a claim that is not acquired.
const LOOKUP: &str = r"
local record = redis.call('GET', KEYS[1])
if not record or string.sub(record, 1, #STARTED) ~= STARTED then return record end
return {record, redis.call('PTTL', KEYS[1])}
";

/// Renews a lease. Arguments: the start of the record up to its token, the unsettled time, the TTL, and the new steps,
/// which may be empty. Steps never replace newer ones.
///
/// The script has `allow-oom`, because after a successful claim, no later write may fail for lack of memory.
const RENEW: &str = r"#!lua flags=allow-oom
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
";

/// Completes a record. Arguments: the start of the started record up to its token, the end of the completed record from
/// its status on, and the TTL.
///
/// If the first two arguments are whole records instead, the script emulates `SET … IFEQ` for servers that lack it.
/// That takes a fifth less time, because the response is not copied.
const COMPLETE: &str = r"#!lua flags=allow-oom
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
";

/// Releases a record. Argument: the start of the record up to its token.
const RELEASE: &str = r"
local head = redis.call('GETRANGE', KEYS[1], '0', 'TOKEN_END')
if head ~= ARGV[1] then return 0 end
redis.call('DEL', KEYS[1])
return 1
";

/// Erases a response. Arguments: the start of the completed record up to its token, and its new end from the status on.
const ERASE: &str = r"#!lua flags=allow-oom
local head = redis.call('GETRANGE', KEYS[1], '0', 'COMPLETED_END')
if string.sub(head, 1, #ARGV[1]) ~= ARGV[1] then return 0 end
redis.call('SET', KEYS[1], head .. ARGV[2], 'KEEPTTL')
return 1
";

/// Removes a completed record. Argument: the start of the record up to its token.
const FORGET: &str = r"
local head = redis.call('GETRANGE', KEYS[1], '0', 'COMPLETED_END')
if string.sub(head, 1, #ARGV[1]) ~= ARGV[1] then return 0 end
redis.call('DEL', KEYS[1])
return 1
";

/// Replaces a response. Arguments: the start of the completed record up to its token, the same with the new token, its
/// new end from the status on, and the TTL.
const AMEND: &str = r"#!lua flags=allow-oom
local head = redis.call('GETRANGE', KEYS[1], '0', 'COMPLETED_END')
if string.sub(head, 1, #ARGV[1]) ~= ARGV[1] then return 0 end
if ARGV[4] == '0' then
    redis.call('DEL', KEYS[1])
else
    redis.call('SET', KEYS[1], ARGV[2] .. string.sub(head, #ARGV[1] + 1) .. ARGV[3], 'PX', ARGV[4])
end
return 1
";

/// Changes how long an abandoned record is kept. Arguments: the start of the record up to its token, and its new
/// unsettled time. The TTL changes by the same amount, so the end of the lease does not move.
const KEEP: &str = r"#!lua flags=allow-oom
local record = redis.call('GET', KEYS[1])
if not record or string.sub(record, 1, #ARGV[1]) ~= ARGV[1] then return 0 end
local expires = redis.call('PTTL', KEYS[1])
local since = tonumber(string.sub(record, #STARTED + OWNER + 2, STEPS)) - expires
if expires < 0 or since < 0 then return 0 end
local new = string.sub(record, 1, #STARTED + OWNER + 1) .. ARGV[2] .. string.sub(record, STEPS + 1)
redis.call('SET', KEYS[1], new, 'PX', string.format('%.0f', tonumber(ARGV[2]) - since))
return 1
";

/// Reads a record for a listing. Returns its text up to the response, its length and its TTL, or nil if it is gone. The
/// length is 0 for a user who lacks the privilege to read it.
///
/// A key of another type counts as gone. If the text cannot be read for any other reason, the script fails with
/// `NOPERM`. The listing then reads the record without a script, and so gets the server's own error.
const SUMMARY: &str = r"
local expires = redis.call('PTTL', KEYS[1])
if expires == -2 then return false end
local head = redis.pcall('GETRANGE', KEYS[1], '0', 'HEAD_END')
if type(head) ~= 'string' then
    if string.find(head.err, 'WRONGTYPE', 1, true) then return false end
    return redis.error_reply('NOPERM the script cannot read the record')
end
return {head, tonumber(redis.pcall('STRLEN', KEYS[1])) or 0, expires}
";

/// Writes the same expiry again, so that a following `WAIT` has a write to wait for.
const CONFIRM: &str = r"
local expires = redis.call('PEXPIRETIME', key)
if expires >= 0 then redis.call('PEXPIREAT', key, expires) end
";

impl Scripts {
    fn new() -> Self {
        // A line break precedes the steps. Lua counts from 1, and `GETRANGE` from 0.
        let new_version = format!("{}, {}", version::START + 2, version::END + 1);
        let stored_version = format!("'{}', '{}'", STEPS + 1 + version::START, STEPS + version::END);
        let mark: String = version::MARK.iter().map(|byte| format!(r"\{byte}")).collect();
        let script = |body: &str| {
            let text = body
                .replace("CONFIRM", CONFIRM.trim())
                // Constants are inserted instead of variables, because a script runs from its start each time. The
                // positions are strings, because Redis is slow with numbers as arguments.
                .replace("NEW_VERSION", &new_version)
                .replace("STORED_VERSION", &stored_version)
                .replace("MARK_LENGTH", &version::MARK.len().to_string())
                .replace("MARK", &format!("'{mark}'"))
                .replace("STARTED_END", &(STARTED.len() + OWNER - 1).to_string())
                .replace("COMPLETED_END", &(COMPLETED.len() + OWNER - 1).to_string())
                .replace("STEPS", &STEPS.to_string())
                .replace("HEAD_END", &HEAD_END.to_string())
                .replace("TOKEN_END", &(STARTED.len() + TOKEN - 1).to_string())
                .replace("#STARTED", &STARTED.len().to_string())
                .replace("#COMPLETED", &COMPLETED.len().to_string())
                .replace("STARTED", &format!("'{STARTED}'"))
                .replace("COMPLETED", &format!("'{COMPLETED}'"))
                .replace("OWNER", &OWNER.to_string())
                .replace("TOKEN", &TOKEN.to_string());
            Script { hash: redis::Script::new(&text).get_hash().to_owned(), text }
        };
        Self {
            claim: script(CLAIM),
            lookup: script(LOOKUP),
            renew: script(RENEW),
            complete: script(COMPLETE),
            release: script(RELEASE),
            erase: script(ERASE),
            forget: script(FORGET),
            amend: script(AMEND),
            keep: script(KEEP),
            summary: script(SUMMARY),
        }
    }
}
