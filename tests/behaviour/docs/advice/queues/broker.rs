//! A stand-in for a broker that redelivers a message after its time to acknowledge, as NATS and SQS do.

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use futures_util::{Stream, stream};
use tokio::{
    sync::{Notify, mpsc},
    time::timeout,
};

pub(crate) struct Delivery {
    pub(crate) payload: Vec<u8>,
    acknowledged: Arc<Notify>,
}

impl Delivery {
    pub(crate) async fn ack(self) -> Result<()> {
        self.acknowledged.notify_one();
        Ok(())
    }
}

/// Returns the deliveries of these messages, which end when each message is acknowledged.
pub(super) fn deliver(payloads: Vec<Vec<u8>>, time_to_acknowledge: Duration) -> impl Stream<Item = Result<Delivery>> {
    let (sender, mut receiver) = mpsc::unbounded_channel();
    for payload in payloads {
        let sender = sender.clone();
        let acknowledged = Arc::new(Notify::new());
        tokio::spawn(async move {
            while sender.send(Ok(Delivery { payload: payload.clone(), acknowledged: acknowledged.clone() })).is_ok() {
                if timeout(time_to_acknowledge, acknowledged.notified()).await.is_ok() {
                    break;
                }
            }
        });
    }
    stream::poll_fn(move |context| receiver.poll_recv(context))
}
