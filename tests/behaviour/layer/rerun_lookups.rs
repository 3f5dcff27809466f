//! In plain mode, a rerun reads its record only if the earlier attempts' steps matter for its response.

use support::prelude::*;

#[tokio::test]
async fn a_rerun_reads_its_record_once_whatever_its_response_is() {
    let head = |status: u16| Response::builder().status(status);
    for head in [head(201), head(429), head(402).extension(Outcome::Done), head(402)] {
        let (store, layer) = faulty();
        let layer = layer.on_abandoned(OnAbandoned::Rerun);
        interrupt(&layer, "k").await;
        let before = store.calls(Operation::Lookup);
        let response = head.body(Full::default()).unwrap();
        let answer = call(&layer, "k", move |_| std::future::ready(Ok(response.clone()))).await.unwrap();
        assert_eq!(store.calls(Operation::Lookup) - before, 1, "{answer:?}");
    }
}
