//! `connect` never sends plain text if its URL asks for TLS, and takes the URLs of providers. The servers have no TLS.

use tower_idempotency::{MySqlStore, PostgresStore};

use crate::support::{calls::told, log::Log, mysql, postgres};

async fn connect(url: &str) -> Result<(), String> {
    let outcome = if url.contains("mysql") {
        MySqlStore::connect(url).await.map(drop)
    } else {
        PostgresStore::connect(url).await.map(drop)
    };
    outcome.map_err(|error| format!("{} {error:?}", told(&error)))
}

#[tokio::test]
async fn a_url_that_asks_for_tls_in_any_spelling_never_connects_in_plain_text() {
    for url in [postgres::Server::shared().url(), mysql::Server::shared().url()] {
        for query in [
            "ssl=true",
            "ssl",
            "requiressl=1",
            "channel_binding=require",
            "sslmode=disable&channel_binding=require",
            "sslnegotiation=direct",
            "sslrootcert=system",
            "sslaccept=strict",
            "gssencmode=require",
            "useSSL=true",
            "sslMode=VERIFY_IDENTITY",
            "ssl_mode=REQUIRED",
            r#"ssl={"rejectUnauthorized":true}"#,
            "tls=skip-verify",
            "enabledTLSProtocols=TLSv1.3",
            "%73sl=true",
        ] {
            let error = connect(&format!("{url}?{query}")).await.expect_err(query);
            assert!(error.contains("TLS"), "{query}: {error}");
        }
        for query in
            ["ssl=false", "useSSL=false&enabledTLSProtocols=TLSv1.3", "channel_binding=prefer", "tls=preferred"]
        {
            connect(&format!("{url}?{query}")).await.expect(query);
        }
    }
}

#[tokio::test]
async fn the_urls_of_jdbc_and_prisma_connect() {
    let (postgres, mysql) = (postgres::Server::shared().port(), mysql::Server::shared().port());
    for url in [
        format!(
            "jdbc:postgresql://127.0.0.1:{postgres}/postgres?user=postgres&ApplicationName=shop&prepareThreshold=0"
        ),
        format!("postgresql+asyncpg://postgres@127.0.0.1:{postgres}/postgres?schema=public&connection_limit=1"),
        format!("jdbc:mysql://127.0.0.1:{mysql}/mysql?user=root&password=&serverTimezone=UTC&sslMode=PREFERRED"),
    ] {
        connect(&url).await.expect(&url);
    }
}

#[tokio::test]
async fn what_sqlx_cannot_do_gets_a_warning_and_no_password_is_shown() {
    let (log, _guard) = Log::start();
    for url in [postgres::Server::shared().url(), mysql::Server::shared().url()] {
        let (scheme, address) = (url.split_once("://").unwrap().0, url.split_once('@').unwrap().1);
        for url in [
            format!("{url}?channel_binding=require&sslpassword=hunter2"),
            format!("{url}?ssl=true&password=a&hunter2"),
            format!("{url}?sslmode=hunter2"),
            format!("{url}?pgbouncer=true?sslmode=require&pwd=hunter2"),
            format!("{scheme}://127.0.0.1:1/hunter2@{address}"),
            format!("{scheme}://127.0.0.1:1?hunter2@{address}"),
        ] {
            let error = connect(&url).await.expect_err(&url);
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
    assert!(!log.text().contains("hunter2"), "{}", log.text());
    assert_eq!(log.lines(&["WARN", "`channel_binding`", "verify"]).len(), 2, "{}", log.text());
}
