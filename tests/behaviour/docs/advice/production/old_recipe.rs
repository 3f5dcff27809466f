//! The upgrade notes of 0.1.8, for a service that has copied the recipe for secrets from the page of 0.1.7.

use axum::{extract::OriginalUri, middleware::map_response, response::Response};
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use support::{prelude::*, sqlite::Folder};
use tower_idempotency::{
    EncryptedStore, Fingerprint, Fingerprinter, IdempotencyKey, KeyStatus, StatusOnly, StepError, store::RecordId,
};

use super::{super::new_store::during_migration, KEYS, SIGN_UP, holds, layer, send, service::TOKEN};

/// The first half of the recipe.
fn status_only(routes: Router) -> Router {
    routes.route_layer(map_response(async |response: Response| (StatusOnly, response)))
}

/// The second half of the recipe.
fn keyed_fingerprint(secret: &str) -> Fingerprinter {
    let mac = Hmac::<Sha256>::new_from_slice(secret.as_bytes()).expect("any length");
    Fingerprinter::custom(move |head, body| {
        let uri = head.extensions.get().map_or(&head.uri, |OriginalUri(uri)| uri);
        let query = uri.query().unwrap_or_default();
        let target = format!("{} {}?{query}\n", head.method, uri.path());
        let mac = mac.clone().chain_update(target).chain_update(body);
        Fingerprint::from_bytes(mac.finalize().into_bytes().into())
    })
}

fn anonymous<S: Store>(layer: IdempotencyLayer<S>) -> IdempotencyLayer<S> {
    layer.scope(|_| Some("anonymous".into())).store_timeout(PATIENCE)
}

fn old_layer<S: Store>(store: S) -> IdempotencyLayer<S> {
    anonymous(IdempotencyLayer::new(store).recommended().fingerprint(keyed_fingerprint("secret")))
}

fn routes(runs: &Runs) -> Router {
    let runs = runs.clone();
    Router::new().route("/users", post(async move || (StatusCode::CREATED, format!("{TOKEN} {}", runs.count()))))
}

async fn register(app: &Router, key: &str) -> Answer {
    send(app, "POST /users", "", key, SIGN_UP).await
}

/// Checks that each deployment recognizes the keys of the one before and after it, with which it runs side by side.
/// Those before `first_to_replay` store only the status.
async fn assert_neighbours_agree(deployments: &[Router], first_to_replay: usize, runs: &Runs) {
    for (writer, app) in deployments.iter().enumerate() {
        let key = writer.to_string();
        let first = register(app, &key).await;
        assert!(first.text().starts_with(TOKEN), "{first:?}");
        for (_, reader) in deployments.iter().enumerate().filter(|(reader, _)| reader.abs_diff(writer) <= 1) {
            let retry = register(reader, &key).await;
            if writer < first_to_replay {
                assert_done_but_not_replayable(&retry);
            } else {
                assert_eq!((retry.is_replay(), &retry.body), (true, &first.body));
            }
        }
    }
    assert_eq!(runs.total(), deployments.len());
}

#[tokio::test]
async fn three_deployments_encrypt_the_table_without_rejecting_a_retry_or_storing_a_token() {
    let database = Folder::new();
    let store = database.store().await;
    let encrypted = || EncryptedStore::new(store.clone(), KEYS.parse().unwrap());
    let runs = Runs::default();
    let deployments = [
        status_only(routes(&runs)).route_layer(old_layer(store.clone())),
        status_only(routes(&runs)).route_layer(old_layer(encrypted().write_plain())),
        routes(&runs).route_layer(old_layer(encrypted().accept_plain())),
        routes(&runs).route_layer(old_layer(encrypted())),
    ];
    assert_neighbours_agree(&deployments, 2, &runs).await;
    // The second deployment may follow the first at once, so it meets the oldest keys too.
    assert_done_but_not_replayable(&register(&deployments[2], "0").await);
    assert!(!holds(&database, TOKEN));

    let without_old_fingerprint = routes(&runs).route_layer(anonymous(layer(store.clone())));
    assert_eq!(register(&without_old_fingerprint, "3").await.problem(), "key-reused");
    let too_early = routes(&runs).route_layer(old_layer(encrypted().write_plain()));
    register(&too_early, "early").await;
    assert!(holds(&database, TOKEN), "the first deployment still needs `StatusOnly`");
}

#[tokio::test]
async fn a_migration_to_a_new_table_removes_the_whole_recipe_without_rejecting_a_retry_or_storing_a_token() {
    let databases = [Folder::new(), Folder::new()];
    let old = old_layer(databases[0].store().await);
    let new = anonymous(layer(databases[1].store().await));
    let runs = Runs::default();
    let deployments = [
        status_only(routes(&runs)).route_layer(old.clone()),
        during_migration(status_only(routes(&runs)), old, new.clone()),
        routes(&runs).route_layer(new),
    ];
    assert_neighbours_agree(&deployments, 2, &runs).await;
    assert!(!databases.iter().any(|database| holds(database, TOKEN)));
}

#[tokio::test(start_paused = true)]
async fn a_recovery_stores_its_secret_unless_it_returns_status_only_itself() {
    async fn issue(attempt: Attempt) -> Result<(StatusCode, &'static str), StepError<StatusCode>> {
        let mail = async |_| attempt.is_rerun().then_some(()).ok_or(StatusCode::BAD_GATEWAY);
        attempt.step("mail", mail).await?;
        Ok((StatusCode::CREATED, TOKEN))
    }
    for is_marked in [false, true] {
        let recovery = async move |attempt, ()| (is_marked.then_some(StatusOnly), issue(attempt).await);
        let layer = old_layer(MemoryStore::new()).resumable().recover_from("user", recovery);
        let handler = async |attempt: Attempt| {
            attempt.decide("user", async || Ok::<_, StatusCode>(())).await?;
            issue(attempt).await
        };
        let app = status_only(Router::new().route("/users", post(handler))).route_layer(layer.clone());
        assert_eq!(register(&app, "k").await.status, 502);
        sleep(Duration::from_secs(3600)).await;

        let id = RecordId::new("anonymous".into(), IdempotencyKey::new("k").unwrap());
        let status = layer.status(&id).await.unwrap();
        assert!(matches!(status, KeyStatus::Completed(_) | KeyStatus::NotReplayable { .. }), "it is recovered");
        let retry = register(&app, "k").await;
        if is_marked {
            assert_done_but_not_replayable(&retry);
        } else {
            assert_eq!((retry.is_replay(), retry.text()), (true, TOKEN));
        }
    }
}
