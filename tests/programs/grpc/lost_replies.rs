//! Replies that the network loses before or after their headers, and a caller that then changes its request.

use support::sockets::PATIENCE;
use tokio::{
    io::{self, AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::timeout,
};
use tonic::Code;

use super::{clients::*, shop::GrpcShop};

/// The type of an HTTP/2 frame.
const HEADERS: u8 = 1;

/// Returns a port that leads to the server. Its first connection ends after the headers of a reply.
async fn cutting_after_headers(server: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        for connection in 0.. {
            let (mut client, _) = listener.accept().await.unwrap();
            let mut server = TcpStream::connect(("127.0.0.1", server)).await.unwrap();
            tokio::spawn(async move {
                match connection {
                    0 => pass_until_headers(client, server).await,
                    _ => io::copy_bidirectional(&mut client, &mut server).await.map(drop),
                }
            });
        }
    });
    port
}

async fn pass_until_headers(mut client: TcpStream, mut server: TcpStream) -> io::Result<()> {
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    let replies = async {
        let mut head = [0; 9];
        while head[3] != HEADERS {
            from_server.read_exact(&mut head).await?;
            let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
            from_server.read_exact(&mut payload).await?;
            to_client.write_all(&[&head[..], &payload].concat()).await?;
        }
        to_client.shutdown().await
    };
    // Closing a socket with unread data would reset it, and the client could then miss the headers.
    tokio::try_join!(io::copy(&mut from_client, &mut to_server), replies).map(drop)
}

async fn call(library: Library, port: u16, order: &str) -> Answer {
    let calls = Calls::start(library, &printed_config(), port, vec![order.to_owned()]);
    timeout(PATIENCE, calls.answers()).await.unwrap().remove(0)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs grpcio and grpc-js; `just release-check` runs it"]
async fn a_reply_that_is_lost_before_its_headers_is_retried() {
    let shop = GrpcShop::open().await;
    let start =
        |library| Calls::start(library, &printed_config(), shop.network.port(), orders(&format!("{library:?}"), 1));
    let clients = LIBRARIES.map(start);
    for client in &clients {
        shop.gateway.holds(&client.orders).await;
    }
    shop.network.cut();
    shop.gateway.release();
    for client in clients {
        shop.assert_completed(&client.answers().await).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs grpcio and grpc-js; `just release-check` runs it"]
async fn a_call_on_a_connection_that_goes_silent_is_retried_only_with_keepalive() {
    let shop = GrpcShop::open().await;
    let start =
        |library, config: &str| Calls::start(library, config, shop.network.port(), orders(&format!("{library:?}"), 1));
    let advised = LIBRARIES.map(|library| start(library, &printed_config()));
    // This is twice as long as keepalive needs.
    let shorter = changed_config(|method| method["timeout"] = "40s".into());
    let controls = [Library::GrpcioWithoutKeepalive, Library::GrpcJsWithoutKeepalive].map(|it| start(it, &shorter));
    for client in advised.iter().chain(&controls) {
        shop.gateway.holds(&client.orders).await;
    }
    shop.network.silence_open();
    shop.gateway.release();
    for client in advised {
        shop.assert_completed(&client.answers().await).await;
    }
    for client in controls {
        for lost in client.answers().await {
            assert_eq!(Code::from(lost.code), Code::DeadlineExceeded, "{lost:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs grpcio and grpc-js; `just release-check` runs it"]
async fn a_reply_that_is_cut_after_its_headers_is_retried_only_by_the_caller_or_the_loop() {
    let shop = GrpcShop::open().await;
    for library in LIBRARIES {
        let order = format!("{library:?}");
        let port = cutting_after_headers(shop.network.port()).await;
        let lost = call(library, port, &order).await;
        assert!(matches!(lost.code.into(), Code::Unavailable | Code::Internal | Code::Cancelled), "{lost:?}");
        assert_eq!(shop.gateway.charges(&order), 1);
        shop.assert_completed(&[call(library, port, &order).await]).await;
    }
    let port = cutting_after_headers(shop.network.port()).await;
    shop.assert_completed(&Calls::of_tonic(port, vec!["tonic".to_owned()]).answers().await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs grpcio and grpc-js; `just release-check` runs it"]
async fn each_library_can_read_the_name_of_a_rejection() {
    let shop = GrpcShop::open().await;
    for library in LIBRARIES {
        let key = format!("{library:?}");
        shop.assert_completed(&[call(library, shop.network.port(), &key).await]).await;
        let changed = call(library, shop.network.port(), &format!("{key}=another")).await;
        assert_eq!((changed.code.into(), changed.rejection.as_deref()), (Code::InvalidArgument, Some("key-reused")));
    }
    assert_eq!(shop.gateway.charges("another"), 0);
}
