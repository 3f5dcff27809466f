//! A handler and its streamed body stay in the request's span after that request is dropped.

use actix_web::{App, HttpResponse, middleware::Condition, test};
use tower_idempotency::RunToEndLayer;
use tracing::{Instrument, Span, info_span};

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
