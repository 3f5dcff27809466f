//! `check` fails if the receipts table would accept a late or duplicate receipt, or lose a receipt.

use support::{
    calls::{assert_mentions, told},
    sql::{Kind, SqlPool},
};

use super::restores::UNTIED;

const COLUMNS: &str = "scope text, idempotency_key text, created_at integer, name_hash blob, receipt blob";
const KEY: &str = "(scope, idempotency_key, created_at, name_hash)";
const UNFENCED: &[&str] = &["constraint"];

/// Each change, with terms of the error of `check`, and whether a migration undoes it.
fn changes(kind: Kind, version: i64) -> Vec<(String, &'static [&'static str], bool)> {
    let tie = |columns: &str, rest: &str| {
        let tie = format!(
            "alter table {{r}} drop constraint {{r}}_scope_idempotency_key_token_fkey, \
             add foreign key ({columns}) references {{t}} (scope, idempotency_key, token) {rest}"
        );
        (tie, UNTIED, true)
    };
    let recreate = |table: String| (format!("drop table {{r}}; create table {{r}} {table}"), UNFENCED, false);
    let (token, cascade) = ("scope, idempotency_key, token", "on update cascade on delete cascade");
    match kind {
        Kind::Postgres => Vec::from_iter((version >= 180_000).then(|| tie(token, &format!("{cascade} not enforced"))))
            .into_iter()
            .chain([
                ("alter table {r} disable trigger all".into(), UNTIED, true),
                ("alter table {t} disable trigger all".into(), UNTIED, true),
                tie(token, "on update set null on delete cascade"),
                tie(token, "on update cascade"),
                tie("idempotency_key, scope, token", cascade),
                ("alter table {r} drop column receipt".into(), &["receipt"], false),
                ("alter table {r} set unlogged".into(), &["unlogged"], false),
                (
                    format!(
                        "alter table {{r}} rename to {{t}}_old; \
                         create table {{r}} (like {{t}}_old including all) partition by hash (scope); \
                         create table {{t}}_part partition of {{r}} for values with (modulus 1, remainder 0); \
                         alter table {{r}} add foreign key ({token}) references {{t}} ({token}) {cascade}; \
                         alter table {{t}}_part disable trigger all"
                    ),
                    UNTIED,
                    false,
                ),
            ])
            .collect(),
        Kind::MySql => vec![
            (
                "alter table {r} drop foreign key {t}_record; \
                 alter table {r} add foreign key (scope, idempotency_key) references {t} (scope, idempotency_key)".into(),
                UNTIED,
                true,
            ),
            ("alter table {r} drop foreign key {t}_record; alter table {r} engine = MyISAM, drop primary key".into(), &["unique"], false),
            ("alter table {r} drop primary key, add primary key (scope, idempotency_key, created_at, name_hash, receipt(8))".into(), &["unique"], false),
        ],
        Kind::Sqlite => vec![
            recreate(format!("({COLUMNS}, unique {KEY})")),
            recreate(format!("({COLUMNS}, primary key {KEY} on conflict ignore) without rowid")),
            recreate(format!("({COLUMNS}, primary key {KEY} ON CONFLICT REPLACE) without rowid")),
            ("create trigger {t}_quiet before insert on {r} begin select raise(ignore); end".into(), UNFENCED, false),
        ],
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn check_notices_each_way_to_switch_the_fence_off() {
    // Only a superuser can disable the triggers of a foreign key.
    #[cfg(feature = "postgres")]
    check_each_change(&support::postgres::Server::shared().database().await.pool(3).await).await;
    #[cfg(feature = "mysql")]
    check_each_change(&support::mysql::Server::shared().database().await.pool(3).await).await;
    #[cfg(feature = "sqlite")]
    check_each_change(&support::sqlite::Folder::new().pool().await).await;
}

async fn check_each_change(pool: &dyn SqlPool) {
    let mut unnoticed = Vec::new();
    let version = match pool.kind() {
        Kind::Postgres => pool.number("select current_setting('server_version_num')::int8").await,
        _ => 0,
    };
    for (at, (change, terms, is_repaired)) in changes(pool.kind(), version).into_iter().enumerate() {
        println!("{change}");
        let table = format!("keys{at}");
        let store = pool.store().named(&table).unwrap();
        store.migrate_receipts().await.unwrap();
        store.check().await.unwrap();
        pool.run(&change.replace("{r}", "{t}_receipts").replace("{t}", &table)).await;
        let Err(error) = store.check().await else {
            unnoticed.push(change);
            continue;
        };
        assert_mentions(&told(&error), terms);
        if is_repaired {
            store.migrate_receipts().await.unwrap();
            store.check().await.unwrap();
        }
    }
    assert_eq!(unnoticed, [""; 0]);
}
