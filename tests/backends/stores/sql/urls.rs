//! `connect` accepts hosting providers' URLs, and never connects unencrypted if the URL asks for TLS. The test servers
//! have no TLS.

use support::{calls::told, log::Log};

use crate::stores::addresses;

async fn connect(url: &str) -> Result<(), String> {
    addresses::connect(url).await.map(drop).map_err(|error| format!("{} {error:?}", told(&error)))
}

fn servers() -> Vec<String> {
    Vec::from([
        #[cfg(feature = "postgres")]
        support::postgres::Server::shared().url(),
        #[cfg(feature = "mysql")]
        support::mysql::Server::shared().url(),
    ])
}

/// Returns the mode of TLS that a URL leads to, or `None` if the feature of its store is off.
pub(super) fn tls_mode(url: &str) -> Option<String> {
    match url {
        #[cfg(feature = "postgres")]
        _ if url.contains("postgres") => {
            Some(format!("{:?}", tower_idempotency::PostgresStore::options(url).expect(url).get_ssl_mode()))
        }
        #[cfg(feature = "mysql")]
        _ if !url.contains("postgres") => {
            Some(format!("{:?}", tower_idempotency::MySqlStore::options(url).expect(url).get_ssl_mode()))
        }
        _ => None,
    }
}

#[tokio::test]
async fn a_url_that_asks_for_tls_in_any_spelling_never_connects_in_plain_text() {
    for url in servers() {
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
    #[cfg(feature = "postgres")]
    let postgres = support::postgres::Server::shared().port();
    #[cfg(feature = "mysql")]
    let mysql = support::mysql::Server::shared().port();
    let urls = [
        #[cfg(feature = "postgres")]
        format!(
            "jdbc:postgresql://127.0.0.1:{postgres}/postgres?user=postgres&ApplicationName=shop&prepareThreshold=0"
        ),
        #[cfg(feature = "postgres")]
        format!("postgresql+asyncpg://postgres@127.0.0.1:{postgres}/postgres?schema=public&connection_limit=1"),
        #[cfg(feature = "mysql")]
        format!("jdbc:mysql://127.0.0.1:{mysql}/mysql?user=root&password=&serverTimezone=UTC&sslMode=PREFERRED"),
    ];
    for url in urls {
        connect(&url).await.expect(&url);
    }
}

#[tokio::test]
async fn what_sqlx_cannot_do_gets_a_warning_and_no_password_is_shown() {
    let ((log, _guard), (closed, _socket)) = (Log::start(), addresses::closed());
    for url in servers() {
        let (scheme, address) = (url.split_once("://").unwrap().0, url.split_once('@').unwrap().1);
        for url in [
            format!("{url}?channel_binding=require&sslpassword=hunter2"),
            format!("{url}?ssl=true&password=a&hunter2"),
            format!("{url}?sslmode=hunter2"),
            format!("{url}?pgbouncer=true?sslmode=require&pwd=hunter2"),
            format!("{scheme}://{closed}/hunter2@{address}"),
            format!("{scheme}://{closed}?hunter2@{address}"),
        ] {
            let error = connect(&url).await.expect_err(&url);
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
    assert!(!log.text().contains("hunter2"), "{}", log.text());
    let warnings = log.events("store_configuration", &["WARN", "`channel_binding`", "verify"]);
    assert_eq!(warnings.len(), servers().len(), "{}", log.text());
}

#[test]
fn each_spelling_verifies_what_its_driver_verifies_or_gets_a_warning() {
    const UNVERIFIED: Option<&str> = Some("not verify");
    const ANY_CA: Option<&str> = Some("public CA");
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
        // A parameter that relaxes the verification implies TLS.
        ("jdbc:postgresql", "sslfactory=org.postgresql.ssl.NonValidatingFactory", "Require", None),
        ("jdbc:mariadb", "trustServerCertificate=true", "Required", None),
        ("jdbc:mariadb", "disableSslHostnameVerification=true", "Required", None),
        ("jdbc:mariadb", "disableSslHostnameVerification=false", "Preferred", None),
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
        ("postgres", "sslmode=allow", "Disable", None),
        ("postgres", "sslmode=prefer", "Prefer", None),
        ("postgres", "ssl=true&sslmode=require", "Require", None),
        ("mysql", r#"ssl={"rejectUnauthorized":false}"#, "Required", None),
        // With a key, `sslcert` is the client's certificate. Without one, it is the CA's, as in Prisma.
        ("postgres", "sslcert=client.pem&sslkey=client.key", "Require", None),
        ("postgres", "sslcert=ca.pem", "VerifyCa", ANY_CA),
        ("jdbc:mariadb", "serverSslCert=classpath:ca.pem", "Required", Some("`serverSslCert`")),
        ("jdbc:mysql", "trustCertificateKeyStoreUrl=file:ca.jks", "Required", Some("`trustCertificateKeyStoreUrl`")),
        ("postgres", "channel_binding=prefer", "Prefer", None),
        ("jdbc:postgresql", "tcpKeepAlive=true", "Prefer", Some("`tcpKeepAlive`")),
    ] {
        let ((log, _guard), url) = (Log::start(), format!("{scheme}://shop@127.0.0.1/shop?{query}"));
        let Some(found) = tls_mode(&url) else { continue };
        let warnings = log.lines(&["WARN"]);
        assert_eq!((&*found, warnings.len()), (mode, usize::from(warning.is_some())), "{url}: {warnings:?}");
        assert!(warning.is_none_or(|words| warnings[0].contains(words)), "{url}: {warnings:?}");
    }
}

#[tokio::test]
async fn a_url_with_a_user_and_a_socket_needs_no_host() {
    use support::sql::SqlPool;

    let mut urls = Vec::new();
    #[cfg(feature = "postgres")]
    {
        let server = support::postgres::Server::shared();
        let folder = sqlx::PgPool::connect(&server.url()).await.unwrap().text("show data_directory").await;
        let port = server.port();
        urls.extend([
            format!("postgresql://postgres:secret@/postgres?host={folder}&port={port}"),
            format!("postgresql://postgres@:{port}/postgres?host={}", folder.replace('/', "%2F")),
            format!("postgresql://postgres@?port={port}&host={folder}"),
            format!("postgresql+pg8000://postgres:secret@/postgres?unix_sock={folder}/.s.PGSQL.{port}"),
        ]);
    }
    #[cfg(feature = "mysql")]
    {
        let server = support::mysql::Server::shared();
        let socket = sqlx::MySqlPool::connect(&server.url()).await.unwrap().text("select @@socket").await;
        urls.extend(["socket", "unix_socket", "socketPath"].map(|name| format!("mysql://root@/mysql?{name}={socket}")));
    }
    for url in urls {
        connect(&url).await.expect(&url);
    }
}

#[cfg(feature = "postgres")]
#[test]
fn a_url_of_cloud_sql_keeps_its_parts_and_a_url_without_host_or_socket_is_rejected() {
    let read = tower_idempotency::PostgresStore::options;
    let options = read("postgresql://shop:secret@/orders?host=/cloudsql/project:region:db").unwrap();
    assert_eq!(options.get_socket().unwrap().to_str(), Some("/cloudsql/project:region:db"));
    assert_eq!((options.get_username(), options.get_database()), ("shop", Some("orders")));
    // An unset variable in place of the host must not lead to another database.
    for query in ["", "?host=", "?socket=/tmp"] {
        assert!(read(&format!("postgresql://shop:secret@/orders{query}")).is_err(), "{query}");
    }
}
