//! The amount of data that a command reads does not grow with the store.

use std::{fs, sync::Arc, time::Duration};

use support::{redis_server, sqlite};
use tower_idempotency::{EncryptedStore, EncryptionKeys, Once, RedisStore, Store};

use crate::cli::{
    commands::on_sqlite,
    findings::charge,
    program::{Program, claimed, id, numbers},
};

#[tokio::test(flavor = "multi_thread")]
async fn no_command_on_one_key_scans_redis() {
    let (server, folder) = (redis_server::Server::start(&[]), sqlite::Folder::new());
    let filling = "for n = 1, 5000 do redis.call('SET', 'other:' .. n, '') end";
    server.command::<()>(&["EVAL", filling, "0"]);
    let scans = || {
        let stats: String = server.command(&["INFO", "commandstats"]);
        stats.split("cmdstat_scan:calls=").nth(1).map_or(0, |rest| rest.split(',').next().unwrap().parse().unwrap())
    };
    let (plain, file) = (RedisStore::new(server.connect_patiently().await), folder.path().join("key"));
    fs::write(&file, [1; 32]).unwrap();
    let encrypted = EncryptedStore::new(plain.clone(), EncryptionKeys::new(1, [1; 32]));
    let key = format!("--encryption-key=1:{}", file.display());
    for (store, options) in [(Arc::new(plain.clone()) as Arc<dyn Store>, &[][..]), (Arc::new(encrypted), &[&*key])] {
        let program = Program::on(&server.url()).with(options).with(&["--scope", "shop", "--yes"]);
        charge(store.clone(), "k").await;
        for command in ["retract-step k charge", "settle-step k charge --result 7", "resume k"] {
            program.says(&Vec::from_iter(command.split(' ').chain([&*program.attempt("shop", "k")])));
        }
        for command in ["show k", "settle k --result 7 --retention 1d --erase-steps", "erase k"] {
            program.says(&Vec::from_iter(command.split(' ')));
            assert_eq!(scans(), 0, "{command} {options:?}");
        }
        program.says(&["forget", "k", &program.attempt("shop", "k")]);
        charge(store, "k").await;
        program.says(&["release", "k", "--erase-steps", &program.attempt("shop", "k")]);
        assert_eq!(scans(), 0);
    }
    // A record without steps does not show whether the service encrypts, so one page of the scope and of the store do.
    claimed(&plain, &id("shop", "k"), Duration::ZERO).await;
    Program::on(&server.url()).says(&["settle", "k", "--scope", "shop", "--result", "7", "--yes"]);
    assert_eq!(scans(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_indexed_list_reads_only_marked_records_and_the_full_list_omits_none() {
    let (program, store, folder) = on_sqlite().await;
    charge(store.clone(), "marked").await;
    let plain = Once::new(store).key("shop", "plain").run(async |attempt| {
        attempt.step("charge", async |_| Ok::<_, ()>(())).await.unwrap();
        Err::<(), ()>(())
    });
    plain.await.unwrap_err();
    let keys = |more: &[&str]| {
        let listed = program.json(&[&["list", "--half-done"], more].concat());
        Vec::from_iter(listed.iter().map(|record| record["key"].as_str().unwrap().to_owned()))
    };
    assert_eq!(keys(&[]), ["marked", "plain"]);
    // Whoever reads this record warns of it.
    let damage = "update idempotency_keys set idempotency_key = char(1) where idempotency_key = 'plain'";
    sqlite::run(&folder.pool().await, damage).await;
    let warning = program.run(&["list", "--half-done"]).error;
    assert!(warning.contains("warning") && numbers(&warning) == [1], "{warning}");
    assert_eq!(keys(&["--indexed"]), ["marked"]);
}
