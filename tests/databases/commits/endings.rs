//! `Ok` commits the transaction, a business error is recorded, and any other error is retryable.

use std::sync::Arc;

use http::StatusCode;
use support::{
    calls::id,
    prelude::{end_lease_of, take_over_id},
    sockets::Runs,
};
use tower_idempotency::{Attempt, EncryptedStore, EncryptionKeys, Once, Ran, Receipt, StepError};

use super::app::{CommitShop, Do::*, call, fail, layer, respond, send};

const FAILED: StatusCode = StatusCode::INTERNAL_SERVER_ERROR;

#[tokio::test]
async fn ok_commits_once_whatever_the_response_is() {
    for shop in CommitShop::each().await {
        let handler = async |shop: CommitShop, attempt: Attempt| {
            assert_eq!(shop.pool.commit(&attempt, "book", &[Insert("seat")]).await.unwrap(), Ok(1));
            if attempt.is_rerun() { StatusCode::GONE } else { FAILED }
        };
        assert_eq!([shop.post("k", handler).await, shop.post("k", handler).await], [500, 410]);
        assert_eq!((shop.take_rows().await, shop.is_free("k").await), (vec!["seat".to_owned()], false));
    }
}

#[tokio::test]
async fn a_refusal_or_an_error_before_any_effect_rolls_back_and_frees_the_key() {
    for shop in CommitShop::each().await {
        for (ending, status) in [(Refuse, 409), (fail(), 422)] {
            assert_eq!(shop.book("k", vec![Insert("seat"), ending]).await, status);
            assert_eq!((shop.take_rows().await.len(), shop.is_free("k").await), (0, true));
        }
        let redirecting = async |shop: CommitShop, attempt: Attempt| {
            shop.pool.commit(&attempt, "book", &[fail()]).await.unwrap_err();
            StatusCode::SEE_OTHER
        };
        assert_eq!((shop.post("k", redirecting).await, shop.is_free("k").await), (303, true));
    }
}

#[tokio::test]
async fn an_error_after_a_charge_leaves_the_work_to_the_retry() {
    for shop in CommitShop::each().await {
        let handler = async |shop: CommitShop, attempt: Attempt| {
            call(&attempt, "charge").await.unwrap();
            let script = [Insert("seat"), fail()];
            respond(shop.pool.commit(&attempt, "book", &script[..if attempt.is_rerun() { 1 } else { 2 }]).await)
        };
        assert_eq!([shop.post("k", handler).await, shop.post("k", handler).await], [503, 201]);
        assert_eq!(shop.take_rows().await, ["seat"]);
    }
}

#[tokio::test]
async fn no_retry_books_what_was_refused_and_refunded() {
    for shop in CommitShop::each().await {
        for key in ["commit", "commit_once"] {
            let handler = async move |shop: CommitShop, attempt: Attempt| {
                call(&attempt, "charge").await.unwrap();
                // A seat is free again in the retry.
                let script = [Insert("seat"), Refuse];
                let refuse = async |_: Receipt<Result<u32, String>>| {
                    assert!(!attempt.is_rerun());
                    Ok(Err("sold out".to_owned()))
                };
                let booked = match key {
                    "commit" => {
                        shop.pool.commit(&attempt, "book", &script[..if attempt.is_rerun() { 1 } else { 2 }]).await
                    }
                    _ => attempt.commit_once("book", refuse).await,
                };
                assert_eq!(booked.unwrap(), Err("sold out".to_owned()));
                let refund = attempt.step("refund", async |_| attempt.is_rerun().then_some(()).ok_or(FAILED));
                refund.await.map(|()| StatusCode::CONFLICT)
            };
            assert_eq!([shop.post(key, handler).await, shop.post(key, handler).await], [500, 409]);
            assert_eq!((shop.take_rows().await.len(), shop.is_free(key).await), (0, false));
        }
    }
}

#[tokio::test]
async fn a_receipt_carries_the_decisions_and_refusals_before_it() {
    for shop in CommitShop::each().await {
        // More than a few are written to the record first.
        for decisions in [1, 10] {
            let (key, store, reads) = (decisions.to_string(), Arc::clone(&shop.store), Runs::default());
            let own = reads.clone();
            let handler = async move |shop: CommitShop, attempt: Attempt| {
                for number in 0..decisions {
                    attempt.decide(&format!("price {number}"), async || Ok::<_, ()>(own.count())).await.unwrap();
                }
                let wallet = if attempt.is_rerun() { Insert("wallet") } else { Refuse };
                shop.pool.commit(&attempt, "wallet", &[wallet]).await.unwrap().unwrap_err();
                shop.pool.commit(&attempt, "credit", &[Insert("credit")]).await.unwrap().unwrap();
                if attempt.is_rerun() {
                    return StatusCode::CREATED;
                }
                // The process dies, so the run writes nothing more.
                let id = id(attempt.key().as_str());
                assert_eq!(store.lookup(&id).await.unwrap().unwrap().steps.is_some(), decisions > 1);
                take_over_id(&store, &id).await;
                end_lease_of(&store, &id).await;
                FAILED
            };
            assert_eq!([shop.post(&key, handler.clone()).await, shop.post(&key, handler).await], [500, 201]);
            assert_eq!((shop.take_rows().await, reads.total()), (vec!["credit".to_owned()], decisions));
        }
    }
}

#[tokio::test]
async fn a_refund_after_an_error_needs_skip_step() {
    let shops = Vec::from_iter(CommitShop::each().await);
    futures_util::future::join_all(shops.iter().map(async |shop| {
        for (key, status) in [("skipped", 410), ("not-skipped", 500)] {
            let handler = async move |shop: CommitShop, attempt: Attempt| {
                call(&attempt, "charge").await?;
                shop.pool.commit(&attempt, "book", &[fail()]).await.unwrap_err();
                if key == "skipped" {
                    attempt.skip_step("book");
                }
                call(&attempt, "refund").await.map(|()| StatusCode::GONE)
            };
            assert_eq!(shop.post(key, handler).await, status);
        }
    }))
    .await;
}

#[tokio::test]
async fn a_missing_table_of_receipts_shows_before_the_charge() {
    for shop in CommitShop::without_receipts().await {
        let charges = Runs::default();
        let own = charges.clone();
        let handler =
            async move |_, attempt: Attempt| match attempt.step("charge", async |_| Ok::<_, ()>(own.count())).await {
                Err(StepError::NoReceipt(why)) if why.contains("migrate_receipts") => FAILED,
                charged => charged.map(|_| StatusCode::CREATED).unwrap(),
            };
        assert_eq!((shop.post("k", handler.clone()).await, charges.total()), (500, 0));
        shop.store.migrate_receipts().await.unwrap();
        assert_eq!((shop.post("k", handler).await, charges.total()), (201, 1));
    }
}

#[cfg(all(feature = "postgres", feature = "sqlite"))]
#[tokio::test]
async fn a_pool_of_another_kind_of_database_is_named() {
    let (postgres, sqlite) = (CommitShop::postgres_at("read committed").await, CommitShop::sqlite().await);
    let other = sqlite.clone();
    let handler = async move |_, attempt: Attempt| {
        let error = other.pool.commit(&attempt, "book", &[Insert("seat")]).await.unwrap_err();
        assert!(matches!(&error, StepError::NoReceipt(why) if why.contains("SQLite")), "{error}");
        FAILED
    };
    assert_eq!((postgres.post("k", handler).await, sqlite.take_rows().await.len()), (500, 0));
}

#[tokio::test]
async fn large_results_and_encrypted_ones_commit_too() {
    for shop in CommitShop::each().await {
        let layer = layer(EncryptedStore::new(Arc::clone(&shop.store), EncryptionKeys::new(1, [1; 32])));
        for (key, size) in [("small", 10), ("large", 100_000)] {
            let own = shop.clone();
            let handler = async move |attempt: Attempt| {
                let note =
                    attempt.decide("note", async || Ok::<_, ()>("'\\?$1".repeat(size / attempt.number() as usize)));
                assert_eq!(note.await.unwrap().len(), 5 * size);
                own.pool.commit(&attempt, "book", &[Insert("seat")]).await.unwrap().unwrap();
                if attempt.is_rerun() { StatusCode::CREATED } else { FAILED }
            };
            assert_eq!(
                [send(layer.clone(), key, handler.clone()).await, send(layer.clone(), key, handler).await],
                [500, 201]
            );
            assert_eq!(shop.take_rows().await, ["seat"]);
        }
    }
}

#[tokio::test]
async fn once_commits_in_the_same_way() {
    for shop in CommitShop::each().await {
        let (once, own) = (Once::from(shop.layer()), shop.clone());
        let work = async move |attempt: Attempt| {
            let booked = own.pool.commit(&attempt, "book", &[Insert("seat")]).await.map_err(drop)?;
            if attempt.is_rerun() { Ok(booked) } else { Err(()) }
        };
        once.key("jobs", "k").run(work.clone()).await.unwrap_err();
        assert_eq!(once.key("jobs", "k").run(work).await.unwrap(), Ran::Now(Ok(1)));
        assert_eq!(shop.take_rows().await, ["seat"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_key_in_two_scopes_commits_once_in_each_and_replays_its_own_receipt() {
    for shop in CommitShop::each().await {
        let book = |user: &'static str| {
            let pool = shop.other.clone();
            super::app::send(shop.layer().scope(move |_| Some(user.into())), "k", async move |attempt| {
                let booked = pool.commit(&attempt, "book", &[Insert(user)]).await;
                if attempt.is_rerun() { respond(booked) } else { StatusCode::BAD_GATEWAY }
            })
        };
        assert_eq!(tokio::join!(book("anna"), book("bert")), (502, 502));
        assert_eq!(shop.take_rows().await, ["anna", "bert"]);
        assert_eq!(tokio::join!(book("anna"), book("bert"), book("carl")), (201, 201, 502));
        assert_eq!(shop.take_rows().await, ["carl"]);
    }
}
