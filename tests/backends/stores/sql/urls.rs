//! `connect` never sends plain text if its URL asks for TLS, and takes the URLs of providers. The servers have no TLS.

use support::{calls::told, log::Log, mysql, postgres};
use tower_idempotency::{MySqlStore, PostgresStore};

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
    assert_eq!(log.events("store_configuration", &["WARN", "`channel_binding`", "verify"]).len(), 2, "{}", log.text());
}

#[test]
fn each_spelling_verifies_what_its_driver_verifies_or_gets_a_warning() {
    const UNVERIFIED: Option<&str> = Some("does not verify");
    const ANY_CA: Option<&str> = Some("every public CA");
    for (scheme, query, mode, warning) in [
        ("jdbc:postgresql", "ssl=true", "VerifyFull", None),
        ("jdbc:postgresql", "ssl", "VerifyFull", None),
        ("jdbc:postgresql", "ssl=true&sslrootcert=ca.pem", "VerifyFull", None),
        ("jdbc:postgresql", "ssl=true&sslmode=require", "Require", None),
        ("jdbc:postgresql", "ssl=true&sslfactory=org.postgresql.ssl.NonValidatingFactory", "Require", None),
        ("jdbc:mariadb", "useSsl=true", "VerifyIdentity", None),
        ("jdbc:mariadb", "sslMode=true&serverSslCert=ca.pem", "VerifyIdentity", None),
        ("jdbc:mariadb", "useSsl=true&trustServerCertificate=true", "Required", None),
        ("jdbc:mariadb", "useSsl=true&trustServerCertificate=false", "VerifyIdentity", None),
        ("jdbc:mariadb", "useSsl=true&disableSslHostnameVerification", "VerifyCa", ANY_CA),
        ("jdbc:mysql", "useSSL=true", "Required", None),
        ("jdbc:mysql", "useSSL=true&verifyServerCertificate=true", "VerifyCa", ANY_CA),
        ("postgres", "ssl=true", "Require", UNVERIFIED),
        ("mysql", "ssl=true", "Required", UNVERIFIED),
        ("postgres", "sslmode=require", "Require", None),
        ("postgres", "sslmode=require&sslrootcert=ca.pem", "VerifyCa", ANY_CA),
        ("postgres", "sslmode=verify-ca&sslrootcert=ca.pem", "VerifyCa", ANY_CA),
        ("postgres", "sslmode=prefer&sslrootcert=ca.pem", "Prefer", UNVERIFIED),
        ("postgres", "sslmode=verify-full&sslrootcert=ca.pem", "VerifyFull", None),
        ("mysql", "ssl-ca=ca.pem", "VerifyCa", ANY_CA),
    ] {
        let ((log, _guard), url) = (Log::start(), format!("{scheme}://shop@127.0.0.1/shop?{query}"));
        let found = if scheme.contains("postgres") {
            format!("{:?}", PostgresStore::options(&url).expect(&url).get_ssl_mode())
        } else {
            format!("{:?}", MySqlStore::options(&url).expect(&url).get_ssl_mode())
        };
        let warnings = log.lines(&["WARN"]);
        assert_eq!((&*found, warnings.len()), (mode, usize::from(warning.is_some())), "{url}: {warnings:?}");
        assert!(warning.is_none_or(|words| warnings[0].contains(words)), "{url}: {warnings:?}");
    }
}
