//! How `options` reads the credentials and parameters of a URL, and the environment. No test here connects.

use support::{calls::told, log::Log};

use super::urls::tls_mode;

const SCHEMES: &[&str] = &[
    #[cfg(feature = "postgres")]
    "postgres",
    #[cfg(feature = "mysql")]
    "mysql",
];

/// Returns the user of a URL, as the store of this scheme reads it.
fn user(scheme: &str, url: &str) -> Result<String, String> {
    let user = match scheme {
        #[cfg(feature = "postgres")]
        "postgres" => tower_idempotency::PostgresStore::options(url).map(|options| options.get_username().to_owned()),
        #[cfg(feature = "mysql")]
        "mysql" => tower_idempotency::MySqlStore::options(url).map(|options| options.get_username().to_owned()),
        _ => panic!("this build has no store for {scheme}"),
    };
    user.map_err(|error| told(&error))
}

#[test]
fn a_url_is_rejected_if_its_password_could_be_mistaken_for_another_part() {
    let (log, _guard) = Log::start();
    for scheme in SCHEMES {
        for (rest, is_accepted) in [
            ("shop:123?hunter2=x@127.0.0.1/shop", false),
            ("shop:123#hunter2@127.0.0.1/shop", false),
            ("shop@127.0.0.1/shop;password=hunter2", false),
            ("shop@127.0.0.1/shop;Pwd=hunter2", false),
            ("shop@127.0.0.1/shop?password=a#hunter2", false),
            ("shop@127.0.0.1/shop?password=a@hunter2", true),
            ("shop@127.0.0.1/shop?password=a&hunter2", true),
            ("shop@127.0.0.1/shop?pwd=a&hunter2", true),
            // A password may contain anything, but another value must not hide a request for TLS.
            ("shop@127.0.0.1/shop?pwd=hunter2;ssl", true),
            ("shop@127.0.0.1/shop?timeout=1;ssl=true", false),
            ("shop@127.0.0.1/shop?timeout=1;retries=2", true),
        ] {
            let read = user(scheme, &format!("{scheme}://{rest}"));
            assert_eq!(read.is_ok(), is_accepted, "{scheme}://{rest}: {read:?}");
            assert!(!format!("{read:?}").contains("hunter2"), "{read:?}");
        }
        assert!(user(scheme, "redis://shop@127.0.0.1/shop").is_err(), "{scheme}");
    }
    assert!(!log.text().contains("hunter2"), "{}", log.text());
}

#[test]
fn a_parameter_names_the_user_unless_the_address_has_one() {
    for scheme in SCHEMES {
        for (rest, expected) in [("127.0.0.1/shop?User=anna&Password=a", "anna"), ("bert@127.0.0.1?User=anna", "bert")]
        {
            assert_eq!(user(scheme, &format!("{scheme}://{rest}")).unwrap(), expected, "{scheme}://{rest}");
        }
    }
}

#[cfg(feature = "postgres")]
#[test]
fn the_settings_of_a_session_are_passed_on_and_the_value_of_an_unknown_parameter_is_not_logged() {
    let (log, _guard) = Log::start();
    let url = "postgres://shop@127.0.0.1/shop?options[search_path]=shop&token=hunter2";
    assert_eq!(tower_idempotency::PostgresStore::options(url).unwrap().get_options(), Some("-c search_path=shop"));
    assert_eq!(log.events("store_configuration", &["WARN", "`token`"]).len(), 1);
    assert!(!log.text().contains("hunter2"), "{}", log.text());
}

#[test]
fn the_certificate_variables_of_libpq_apply_only_to_postgres() {
    const VARIABLES: [(&str, &str); 2] = [("PGSSLKEY", "variable.key"), ("PGSSLROOTCERT", "variable.pem")];
    // The environment belongs to the whole process, so the test repeats itself in a process of its own.
    if support::process::passed_alone(&VARIABLES) {
        return;
    }
    for (url, mode, warnings) in [
        // With the key, this is the client's certificate. The warning says that the CA is unused.
        ("postgres://shop@127.0.0.1/shop?sslcert=client.pem", "Require", 1),
        ("mysql://shop@127.0.0.1/shop?sslcert=ca.pem", "VerifyCa", 1),
        ("mysql://shop@127.0.0.1/shop?ssl-mode=required", "Required", 0),
    ] {
        let (log, _guard) = Log::start();
        let Some(found) = tls_mode(url) else { continue };
        assert_eq!((&*found, log.events("store_configuration", &["WARN"]).len()), (mode, warnings), "{url}");
    }
}
