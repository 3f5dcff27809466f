//! The SQL statements, each with the invariant that it keeps.
//!
//! In the statements for batches, every parameter is an array, so one statement serves batches of any size. Their rows
//! come in any order, so the first column is the number of the call, starting at 1. A call that travels alone has a
//! plain statement, which takes the server a third less time. Durations are in microseconds, and null means forever. The
//! statements use `clock_timestamp()`, because `now()` does not advance within a transaction.

use std::sync::Arc;

use super::forgetting::{ERASE, FORGET};
use crate::store::{Token, sql::rows::is_late};

/// The start of each statement. It shows administrators in `pg_stat_activity` and in logs which application a statement
/// belongs to.
pub(super) const TAG: &str = "/* tower-idempotency */";

/// Ends statements of this store that run longer than the store waits for them. Otherwise they would go on for as long
/// as the table is locked or a synchronous standby is away, and in the end use up all connections of the server.
const TERMINATE_TIMED_OUT: &str = r"
select count(pg_terminate_backend(pid)) from pg_stat_activity
where datname = current_database() and usename = session_user and pid <> pg_backend_pid() and state = 'active'
    and query like '{tags}%' and query_start < clock_timestamp() - $1::int8 * interval '1 microsecond'";

/// Claims each record that is absent, and reads each one that exists. Of concurrent claims, the primary key accepts
/// only one.
///
/// It returns the number of the call, the attempt if the record was acquired, and otherwise the record. A row with
/// neither means that the record appeared or disappeared during the claim.
///
/// The `limit`, here and below, only makes the planner expect few calls. So it keeps one plan for all batches, even if
/// the table was small at first. Planning each batch anew would take half as long as running it. `offset 0` keeps the
/// lateral look-up out of the join, so it uses the index.
const CLAIM: &str = r"
with inserted as (
    insert into {table}
        (scope, idempotency_key, status, attempt, token, request_hash, lease_until, expires_at, purge_at)
    select m.scope, m.key, 'STARTED', 1, m.token, m.hash, {m.term}, {m.life}, {m.purge}
    from {settings ($8::int8[])[2]},
        unnest($1::text[], $2::text[], $3::uuid[], $4::bytea[], $5::int8[], $6::int8[], $7::int8[])
        as m(scope, key, token, hash, term, life, purge)
    on conflict (scope, idempotency_key) do nothing
    returning scope, idempotency_key
)
select m.ord, case when m.new then 1 end, {record}
from (
    select m.*, (m.scope, m.key) in (select scope, idempotency_key from inserted) as new
    from unnest($1::text[], $2::text[]) with ordinality as m(scope, key, ord)
    limit ($8::int8[])[1]
) m
left join lateral (
    select t.* from {table} t
    where t.scope = m.scope and t.idempotency_key = m.key and not m.new
    offset 0
) t on true";

/// Claims one record if it is absent. Most claims are new, so the record is not read here.
const INSERT: &str = r"
insert into {table}
    (scope, idempotency_key, status, attempt, token, request_hash, lease_until, expires_at, purge_at)
select $1::text, $2::text, 'STARTED', 1, $3::uuid, $4::bytea, {$5::int8}, {$6::int8}, {$7::int8}
from {settings $8::int8}
on conflict (scope, idempotency_key) do nothing
returning 1::int8, attempt";

/// Takes over an abandoned record with the token that the claim names, and returns the same columns as a batch of claims.
/// Of concurrent claims, only one still finds the old token.
const REPLACE: &str = r"
with taken as (
    update {table} t set
        attempt = t.attempt + 1, token = $3::uuid, request_hash = $4::bytea,
        lease_until = {$5::int8}, expires_at = {$6::int8}, purge_at = {$7::int8}, updated_at = clock_timestamp()
    from {settings $8::int8}
    where t.scope = $1::text and t.idempotency_key = $2::text and t.expires_at > clock_timestamp()
        and t.status = 'STARTED' and t.token = $9::uuid and t.lease_until <= clock_timestamp()
    returning t.attempt
)
select 1::int8, (select attempt from taken), {record}
from {table} t where t.scope = $1::text and t.idempotency_key = $2::text";

/// Makes room for a claim. Reusing the row would keep the receipts of the expired record.
const REMOVE_EXPIRED: &str = r"
delete from {table} t using {settings $3::int8}
where t.scope = $1::text and t.idempotency_key = $2::text and t.expires_at <= clock_timestamp()";

/// Gives a record a new token, unless it is locked. A record that has the new token is written unchanged, as in `CONFIRM`.
/// Returns 1 if it has written the record, 0 if the record is locked, and no row if the run has lost it.
const REPLACE_TOKEN: &str = r"
with owned as (
    select from {table} t
    where t.scope = $1::text and t.idempotency_key = $2::text and t.expires_at > clock_timestamp()
        and (t.token = $3::uuid or t.token = $9::uuid and t.status = 'STARTED')
), unlocked as (
    select t.token = $3::uuid as is_repeated from {table} t
    where t.scope = $1::text and t.idempotency_key = $2::text and t.expires_at > clock_timestamp()
        and (t.token = $3::uuid or t.token = $9::uuid and t.status = 'STARTED')
    for update skip locked
), replaced as (
    update {table} t set
        token = $3::uuid, request_hash = $4::bytea,
        lease_until = case when is_repeated then t.lease_until
            when $5::int8 = 0 then statement_timestamp() else {$5::int8} end,
        expires_at = case when is_repeated then t.expires_at else {$6::int8} end,
        purge_at = case when is_repeated then t.purge_at else least(t.purge_at, {$7::int8}) end,
        updated_at = case when is_repeated then t.updated_at else clock_timestamp() end
    from {settings $8::int8}, unlocked
    where t.scope = $1::text and t.idempotency_key = $2::text
    returning 1
)
select (select count(*) from replaced) from owned";

/// Renews each lease whose record still has its token and is not completed. The expiry of the record moves by the same
/// time. The body is empty if there are no new steps, and it never replaces newer ones. A lease of zero ends no later
/// than `updated_at`, for `UNLESS_ABANDONED`.
const RENEW: &str = r"
update {table} t set
    lease_until = case when m.term = 0 then statement_timestamp() else {m.term} end,
    expires_at = {m.life}, updated_at = clock_timestamp(),
    purge_at = least(t.purge_at, {m.purge}),
    response_body = case when m.body = '' then t.response_body when {is_late} then t.response_body else m.body end
from (
    select m.* from {settings ($8::int8[])[2]},
        unnest($1::text[], $2::text[], $3::uuid[], $4::bytea[], $5::int8[], $6::int8[], $7::int8[])
        with ordinality as m(scope, key, token, body, term, life, purge, ord)
    limit ($8::int8[])[1]
) m
where t.scope = m.scope and t.idempotency_key = m.key and t.token = m.token
    and t.status = 'STARTED' and t.expires_at > clock_timestamp()
returning m.ord";

/// Completes each record that still has its token and is not completed.
///
/// `purge_at` is never later than `expires_at`, and here at most an hour earlier. If it is already in that range, it
/// stays as it is. Then no indexed column changes, and the new row version needs no new index entries.
const COMPLETE: &str = r"
update {table} t set
    status = 'COMPLETED', response_status = m.code, response_body = m.body,
    expires_at = m.expires, updated_at = clock_timestamp(),
    purge_at = case when t.purge_at between m.expires - interval '1 hour' and m.expires
        then t.purge_at else m.expires end
from (
    select m.*, {m.retention} as expires
    from {settings ($7::int8[])[2]}, unnest($1::text[], $2::text[], $3::uuid[], $4::bytea[], $5::int8[], $6::int8[])
        with ordinality as m(scope, key, token, body, code, retention, ord)
    limit ($7::int8[])[1]
) m
where t.scope = m.scope and t.idempotency_key = m.key and t.token = m.token
    and t.status = 'STARTED' and t.expires_at > clock_timestamp()
returning m.ord";

/// Completes one record in the same way.
const COMPLETE_ONE: &str = r"
update {table} t set
    status = 'COMPLETED', response_status = $5::int8, response_body = $4::bytea,
    expires_at = m.expires, updated_at = clock_timestamp(),
    purge_at = case when t.purge_at between m.expires - interval '1 hour' and m.expires
        then t.purge_at else m.expires end
from (select settings.*, {$6::int8} as expires from {settings $7::int8} offset 0) m
where t.scope = $1::text and t.idempotency_key = $2::text and t.token = $3::uuid
    and t.status = 'STARTED' and t.expires_at > clock_timestamp()
returning 1::int8";

/// Removes each record that still has its token and is not completed. Waits for a transaction that is about to commit a
/// completion, so a release that is applied proves that there is none.
const RELEASE: &str = r"
delete from {table} t
using (
    select m.* from {settings ($4::int8[])[2]},
        unnest($1::text[], $2::text[], $3::uuid[]) with ordinality as m(scope, key, token, ord)
    limit ($4::int8[])[1]
) m
where t.scope = m.scope and t.idempotency_key = m.key and t.token = m.token
    and t.status = 'STARTED' and t.expires_at > clock_timestamp()
returning m.ord";

/// Writes a record with this token again, unchanged. A write whose session ended while it waited for a synchronous standby
/// is visible, but only on the primary. This one waits until the standby has both.
const CONFIRM: &str = r"
update {table} t set updated_at = t.updated_at from {settings $4::int8}
where t.scope = $1::text and t.idempotency_key = $2::text and t.token = $3::uuid";

const LOOKUP: &str = r"
select {record} from {table} t where t.scope = $1::text and t.idempotency_key = $2::text";

/// Reads the receipts of records that have no response yet. The planner is guided as in `CLAIM`.
const RECEIPTS: &str = r"
select m.ord, uuid_send(t.token), r.receipt
from (
    select * from unnest($1::text[], $2::text[], $3::bytea[], $4::bytea[]) with ordinality as m(scope, key, low, high, ord)
    limit ($5::int8[])[1]
) m
cross join lateral (
    select t.token, t.created_at from {table} t
    where t.scope = m.scope and t.idempotency_key = m.key and t.status = 'STARTED' and t.expires_at > clock_timestamp()
    offset 0
) t
left join lateral (
    select r.receipt from {receipts} r
    where r.scope = m.scope and r.idempotency_key = m.key and r.created_at = t.created_at
        and r.name_hash between m.low and m.high
    offset 0
) r on true";

/// Finds the table of receipts by its foreign key, because without that nothing is fenced. Row security without a policy
/// for the role would hide all receipts, so it counts as a missing right.
const FIND_RECEIPTS: &str = r"
select (has_table_privilege(conrelid, 'select') and (not row_security_active(conrelid) or exists (
        select from pg_policy, unnest(polroles) as grantee
        where polrelid = conrelid and polpermissive and polcmd in ('r', '*')
            and case when grantee = 0 then true else pg_has_role(grantee, 'usage') end
    )))::int4,
    (current_setting('default_transaction_isolation') = 'serializable')::int4,
    (current_setting('session_replication_role') = 'replica')::int4
from pg_constraint
where conrelid = to_regclass($1::text) and confrelid = to_regclass($2::text) and cardinality(conkey) = 3";

/// Reads the records after a position by the primary key, so a page costs the same wherever it begins. The length of a
/// response is known without reading it. The last parameter is 1 for all scopes, because no text sorts last in every
/// encoding.
const LIST: &str = r"
select t.scope, t.idempotency_key, t.attempt, t.status, t.response_status, octet_length(t.response_body)::int8,
    {since t.created_at}, -({since t.lease_until}), -({since t.expires_at})
from {table} t
where (t.scope, t.idempotency_key) > ($1::text, $2::text) and ($5::int8 = 1 or t.scope <= $3::text)
order by t.scope, t.idempotency_key limit $4::int8";

/// Begins the transaction of a list. The planner would otherwise read and sort a whole scope if it expects few records.
pub(super) const BEGIN_LIST: &str = "begin; set local enable_sort = off; set local plan_cache_mode = force_custom_plan";

/// Removes expired records by the index on `purge_at`, and skips those that others are removing. Uses `now()` instead
/// of `clock_timestamp()`, because an index cannot be searched for the latter.
///
/// Each batch begins where the last one ended. While another session has an old snapshot open, the index keeps the
/// entries of removed records, and each batch would otherwise read all of them again.
const PURGE: &str = r"
with due as materialized (
    select scope, idempotency_key from {table}
    where purge_at <= now() and expires_at <= now()
        and purge_at >= timestamptz 'epoch' + $2::int8 * interval '1 microsecond'
    order by purge_at limit $1::int8
    for update skip locked
), removed as (
    delete from {table} t using due
    where t.scope = due.scope and t.idempotency_key = due.idempotency_key and t.expires_at <= now()
    returning t.purge_at
)
select count(*), floor(extract(epoch from max(purge_at)) * 1000000)::int8 from removed";

/// Begins the transaction of a purge. The planner might otherwise read the whole table to join it with a batch.
pub(super) const BEGIN_PURGE: &str =
    "begin; set local enable_hashjoin = off; set local enable_mergejoin = off; set local enable_seqscan = off";

/// The columns of a record in the order that `rows::live_record` expects.
const RECORD: &str = r"(t.expires_at <= clock_timestamp())::int4,
    uuid_send(t.token), t.request_hash, t.attempt, t.status, t.response_body,
    case when t.lease_until = 'infinity' then null
        else (extract(epoch from t.lease_until - clock_timestamp()) * 1000000)::int8 end";

/// Makes sure that an acknowledged commit is on disk, even if `synchronous_commit` is off. Otherwise a crash could
/// erase the fact that a customer was charged.
pub(super) const DURABLE: &str = "case when current_setting('synchronous_commit') = 'off' \
    then set_config('synchronous_commit', 'on', true) end";

/// Limits the wait for a lock, in milliseconds, so a call with a locked row does not delay the others.
const SET_LOCK_TIMEOUT: &str = "set_config('lock_timeout', ({milliseconds})::text, true)";

/// Marks a handler's transaction. The mark disappears when the transaction ends.
pub(super) const MARK_RUN: &str = "set local tower_idempotency.run = 'open'";

/// True while the marked transaction is open.
pub(super) const OPEN: &str = "current_setting('tower_idempotency.run', true) = 'open'";

/// True if the handler has taken a role.
pub(super) const HAS_ROLE: &str = "current_setting('role') not in ('none', session_user)";

/// The layer may give up on a commit that takes too long, and end the lease. Nothing of the run may be committed after that.
/// A lease that has only run out still allows the commit.
pub(super) const UNLESS_ABANDONED: &str = "and t.lease_until > t.updated_at";

/// The settings for a completion in a handler's transaction, which is committed immediately after it. Returns no row,
/// so nothing is completed, if the handler has ended its transaction.
///
/// If the commit never arrives because the process or the network stopped, the server soon ends the session and releases
/// the record. The lock timeout leaves time for a renewal of the same run, which may wait for the disk or a standby.
const IN_TRANSACTION: &str = r"(
    select was.lock_timeout, {durable}, set_config('idle_in_transaction_session_timeout', '10s', true),
        set_config('lock_timeout', '2s', true)
    from (select current_setting('lock_timeout') as lock_timeout where {open} offset 0) was offset 0
) settings";

/// Returns whether the handler has taken a role, and restores its settings for the commit, which checks deferred
/// constraints.
const RESTORE_SETTINGS: &str = "({has_role})::int4, set_config('lock_timeout', m.lock_timeout, true), \
    case when $7::text <> '' then set_config('role', $7::text, true) end";

/// Describes the sessions of handlers with three values.
///
/// 1. Whether they could take another role. Most applications connect as a role that cannot. For them, the next two
///    statements are left out, each of which costs as much as a plain insert.
/// 2. Whether they belong to the application alone. sqlx sends `extra_float_digits` when it logs in, and a pooler that
///    shares sessions logs in without it.
/// 3. Whether the application has set their default for writes, so that `reset` would not restore it.
pub(super) const DESCRIBE_SESSION: &str = r"
select r.rolsuper or exists (select from pg_auth_members m where m.member = r.oid),
    (select source = 'client' from pg_settings where name = 'extra_float_digits'),
    (select source = 'session' from pg_settings where name = 'default_transaction_read_only')
from pg_roles r where r.rolname = session_user";

/// Follows the start of a handler's transaction, and makes all later transactions of the session read-only. The setting
/// is committed, so it outlasts a rollback. The chained transaction is like the first one, so it can write.
pub(super) const REFUSE_LATER_WRITES: &str = "set default_transaction_read_only = on; commit and chain";

/// These undo `REFUSE_LATER_WRITES` once they are committed.
pub(super) const RESET_WRITES: &str = "reset default_transaction_read_only;";
pub(super) const ALLOW_WRITES: &str = "set default_transaction_read_only = off;";

/// Remembers the role of a session. This runs before a handler's transaction instead of in it, because after a query
/// the handler could no longer choose the isolation level.
pub(super) const KEEP_ROLE: &str =
    "start transaction; select set_config('tower_idempotency.role', current_setting('role'), false); commit";

/// Returns the role that the handler has taken, and takes the store's role for the completion, because a role for
/// row-level security may not have access to this table. The second column is 1 if a role was taken and no original one
/// was remembered, because the transaction began before the right to take roles was noticed.
///
/// The session gets back its original role. So if a handler forgot `local`, its role does not leak to the next user of
/// the connection.
const SWITCH_ROLE: &str = r"
select was.role, (coalesce(was.kept, '') = '' and was.role not in ('none', session_user))::int4,
    case when was.kept <> '' then set_config('role', was.kept, false) end, set_config('role', {role}, true)
from (select current_setting('role') as role, current_setting('tower_idempotency.role', true) as kept offset 0) was";

/// Ends the session.
pub(super) const TERMINATE: &str = "select pg_terminate_backend(pg_backend_pid())";

/// Follows `TERMINATE` after a rollback, for a session that is read-only because its server was replaced.
pub(super) const IF_READ_ONLY: &str =
    "where pg_is_in_recovery() or current_setting('default_transaction_read_only')::bool";

/// The text of a statement, and how it takes its parameters.
#[derive(Debug, Clone)]
pub(super) struct Statement {
    pub(super) text: Arc<str>,
    /// The comments with which the text starts.
    pub(super) tags: Arc<str>,
    /// Whether the parameters are arrays. Otherwise each of them is a single value.
    pub(super) is_for_batches: bool,
}

/// All statements for one table.
#[derive(Debug, Clone)]
pub(super) struct Statements {
    pub(super) claim: Statement,
    pub(super) insert: Statement,
    pub(super) replace: Statement,
    pub(super) replace_token: Statement,
    pub(super) remove_expired: Statement,
    pub(super) renew: Statement,
    pub(super) complete: Statement,
    pub(super) complete_one: Statement,
    pub(super) switch_role: Statement,
    pub(super) complete_in_transaction: Statement,
    /// Returns a row while the marked transaction is open. It tells whether the handler has taken a role.
    pub(super) is_open: Statement,
    pub(super) release: Statement,
    pub(super) erase: Statement,
    pub(super) forget: Statement,
    pub(super) confirm: Statement,
    pub(super) lookup: Statement,
    pub(super) receipts: Statement,
    pub(super) find_receipts: Statement,
    pub(super) list: Statement,
    pub(super) purge: Statement,
    pub(super) terminate_timed_out: Statement,
}

impl Statements {
    /// Creates the statements for a table and the role of its store.
    pub(super) fn new(table: &str, role: &str) -> Self {
        // Marks the statements that this store may end: those with the statement time as their limit.
        let own = format!("{TAG} /* {} */", Token::random().as_uuid().simple());
        let fill = |tags: &str, text: &str, is_for_batches| {
            let mut text = text.replace("{record}", RECORD);
            for lock_timeout in [
                "($4::int8[])[2]",
                "($7::int8[])[2]",
                "($8::int8[])[2]",
                "$3::int8",
                "$4::int8",
                "$7::int8",
                "$8::int8",
            ] {
                let limit = SET_LOCK_TIMEOUT.replace("{milliseconds}", lock_timeout);
                let settings = format!("(select {DURABLE}, {limit} offset 0) settings");
                text = text.replace(&format!("{{settings {lock_timeout}}}"), &settings);
            }
            for span in ["m.term", "m.life", "m.purge", "m.retention", "$5::int8", "$6::int8", "$7::int8"] {
                let moment = format!(
                    "case when {span} is null then 'infinity' else clock_timestamp() + {span} * interval '1 microsecond' end"
                );
                text = text.replace(&format!("{{{span}}}"), &moment);
            }
            for moment in ["t.created_at", "t.lease_until", "t.expires_at"] {
                let since = format!(
                    "case when {moment} <> 'infinity' \
                     then (extract(epoch from clock_timestamp() - {moment}) * 1000000)::int8 end"
                );
                text = text.replace(&format!("{{since {moment}}}"), &since);
            }
            // Replaced last, because a name may contain any character.
            Statement {
                text: format!("{tags}{}", text.replace("{table}", table)).into(),
                tags: tags.into(),
                is_for_batches,
            }
        };
        let one = |text: &str| fill(&own, text, false);
        let batch = |text: &str| fill(&own, text, true);
        let unmarked = |text: &str| fill(TAG, text, false);
        let settings = IN_TRANSACTION.replace("{durable}", DURABLE).replace("{open}", OPEN);
        let restore = RESTORE_SETTINGS.replace("{has_role}", HAS_ROLE);
        let in_transaction = COMPLETE_ONE
            .replace("{settings $7::int8}", &settings)
            .replace("returning 1::int8", &format!("{UNLESS_ABANDONED} returning 1::int8, {restore}"));
        let role = format!("'{}'", role.replace('\'', "''"));
        Self {
            claim: batch(CLAIM),
            insert: one(INSERT),
            replace: one(REPLACE),
            replace_token: one(REPLACE_TOKEN),
            remove_expired: one(REMOVE_EXPIRED),
            renew: batch(&RENEW.replace(
                "{is_late}",
                &is_late("m.body", "t.response_body", |mark| format!("decode('{mark}', 'hex')")),
            )),
            complete: batch(COMPLETE),
            complete_one: one(COMPLETE_ONE),
            switch_role: unmarked(&SWITCH_ROLE.replace("{role}", &role)),
            complete_in_transaction: unmarked(&in_transaction),
            is_open: unmarked(&format!(" select 1::int8, ({HAS_ROLE})::int4 where {OPEN}")),
            release: batch(RELEASE),
            erase: one(ERASE),
            forget: one(FORGET),
            confirm: one(CONFIRM),
            lookup: one(LOOKUP),
            receipts: batch(&RECEIPTS.replace("{receipts}", &receipts_of(table))),
            find_receipts: one(FIND_RECEIPTS),
            list: unmarked(LIST),
            purge: unmarked(PURGE),
            terminate_timed_out: unmarked(&TERMINATE_TIMED_OUT.replace("{tags}", &own)),
        }
    }
}

/// Returns the quoted name of the table of receipts, from that of the records.
pub(super) fn receipts_of(table: &str) -> String {
    format!("{}_receipts\"", table.trim_end_matches('"'))
}
