//! A handler and its streamed body stay in the request's span after that request is dropped.

use actix_web::{App, HttpResponse, middleware::Condition, test};
use tower_idempotency::RunToEndLayer;
use tracing::{Dispatch, Instrument, Span, info_span, instrument::WithSubscriber};
use tracing_subscriber::{
    Registry,
    layer::{Identity, SubscriberExt},
    registry::LookupSpan,
};

use crate::support::*;

async fn name_of_span(gate: Data<Gate>) -> io::Result<web::Bytes> {
    gate.pass().await;
    Ok(Span::current().metadata().map_or("none", |span| span.name()).into())
}

#[actix_web::test]
async fn a_handler_and_its_body_keep_their_span_with_and_without_run_to_end() {
    let _guard = tracing::subscriber::set_default(tracing_subscriber::registry());
    for (path, runs_to_end) in [("/", false), ("/", true), ("/stream", false), ("/stream", true)] {
        let gate = Data::new(Gate::default());
        let streamed = async |gate| HttpResponse::Ok().streaming(stream::once(name_of_span(gate)));
        let app = App::new()
            .app_data(gate.clone())
            .route("/", web::post().to(name_of_span))
            .route("/stream", web::post().to(streamed))
            .wrap(layer().wait(PATIENCE))
            .wrap(Condition::new(runs_to_end, RunToEndLayer));
        let app = test::init_service(app).await;
        let request = || test::TestRequest::post().uri(path).insert_header(("idempotency-key", "k")).to_request();
        tokio::select! {
            body = test::call_and_read_body(&app, request()).instrument(info_span!("http")) => panic!("{body:?}"),
            () = gate.reached() => {}
        }
        gate.open();
        assert_eq!(test::call_and_read_body(&app, request()).await, "http", "{path}, {runs_to_end}");
    }
}

#[actix_web::test]
async fn a_dropped_request_closes_the_spans_of_its_scoped_subscriber() {
    for runs_to_end in [false, true] {
        let gate = Data::new(Gate::default());
        let layer = layer();
        let app = App::new().app_data(gate.clone()).default_service(web::to(name_of_span));
        let app = test::init_service(app.wrap(layer.clone()).wrap(Condition::new(runs_to_end, RunToEndLayer))).await;
        let request = test::TestRequest::post().insert_header(("idempotency-key", "k")).to_request();
        // A registry without a layer never removes a closed span.
        let subscriber = Dispatch::new(Registry::default().with(Identity::new()));
        let disconnect = async {
            let connection = info_span!("connection");
            tokio::select! {
                body = test::call_and_read_body(&app, request).instrument(info_span!(parent: &connection, "http")) => {
                    panic!("{body:?}")
                }
                () = gate.reached() => connection.id().unwrap(),
            }
        };
        let connection = disconnect.with_subscriber(subscriber.clone()).await;
        let is_open = || subscriber.downcast_ref::<Registry>().unwrap().span(&connection).is_some();
        assert!(is_open());
        gate.open();
        assert_eq!((layer.drain(PATIENCE).await, is_open()), (0, false));
    }
}
