//! Without a scope, what a proxy says about the caller is compared, and what it says about itself is not.

use support::{charges::post_to, prelude::*};

type Lines<'a> = &'a [(&'a str, &'a str)];

const HOST: (&str, &str) = ("host", "api.bank.example");
const CERTIFICATES: &str = "x-forwarded-client-cert";

/// Sends two requests with one key, and returns whether the second is replayed. Otherwise it must be rejected.
async fn is_retry(first: Lines<'_>, second: Lines<'_>) -> bool {
    let app = pay(&Charges::free(), &IdempotencyLayer::new(fresh_store()).store_timeout(PATIENCE));
    assert_eq!(post_to(&app, first, "").await.text(), "charge 1");
    let second = post_to(&app, second, "").await;
    assert!(second.is_replay() || second.problem() == "key-reused");
    second.is_replay()
}

#[tokio::test]
async fn a_partner_with_another_client_certificate_gets_no_replay() {
    let names = "ssl-client-subject-dn ssl_client_s_dn x-ssl-client-cn x-client-subjectdn x-tls-subject \
        x-client-common-name x-ssl-client-sha1 x-ssl-serial x-tls-client-fingerprint x-client-san";
    for name in names.split(' ') {
        let [acme, globex] = ["acme", "globex"].map(|holder| [(name, holder), HOST]);
        for lines in [1, 2] {
            assert!(is_retry(&acme[..lines], &acme[..lines]).await, "{name}");
            assert!(!is_retry(&acme[..lines], &globex[..lines]).await, "{name}");
            assert!(!is_retry(&acme[..lines], &acme[1..lines]).await, "{name}");
        }
    }
}

/// The record has the fingerprint that 0.2.0 would have stored for the partner's request.
#[tokio::test]
async fn a_partner_with_a_certificate_gets_no_record_of_a_caller_without_one() {
    for lines in [&[][..], &[HOST]] {
        let with_subject = [lines, &[("ssl-client-subject-dn", "CN=acme")]].concat();
        assert!(!is_retry(lines, &with_subject).await);

        let layer = IdempotencyLayer::new(fresh_store()).store_timeout(PATIENCE).on_abandoned(OnAbandoned::Rerun);
        let handler = async |attempt: Attempt| (Outcome::Interrupted, attempt.number().to_string());
        let app = Router::new().route("/pay", post(handler)).layer(layer);
        for attempt in ["1", "2", "3"] {
            assert_eq!(post_to(&app, lines, "").await.text(), attempt);
            assert_eq!(post_to(&app, &with_subject, "").await.problem(), "key-reused");
        }
    }
}

#[tokio::test]
async fn a_retry_may_come_through_another_proxy_or_from_another_address() {
    let names = "x-site-deployment-id x-appengine-user-ip x-proxyuser-ip ssl_server_s_dn x-ssl-cipher \
        x-client-ja3-fingerprint x-amz-content-sha256 cdn-loop";
    for name in names.split(' ') {
        assert!(is_retry(&[HOST, (name, "a")], &[HOST, (name, "b")]).await, "{name}");
        assert!(is_retry(&[(name, "a")], &[]).await && is_retry(&[], &[(name, "a")]).await, "{name}");
    }
}

#[tokio::test]
async fn in_a_mesh_the_workload_counts_instead_of_its_pod() {
    // Two requests differ in the letter that replaces `@`.
    for (line, expected) in [
        (r#"By=spiffe://c/api;Hash=@;Subject="";URI=spiffe://c/gateway"#, true),
        (r#"Hash=@;Cert="@";Chain="@";Subject="O=Shop,C=US";URI=spiffe://c/gateway"#, true),
        ("Hash=1;DNS=partner.example,Hash=@;URI=spiffe://c/gateway", true),
        ("By=spiffe://c/api-@;Hash=1;DNS=partner.example", true),
        (r#"By=spiffe://c/api;Hash=1;Subject="";URI=spiffe://c/@"#, false),
        (r#"Hash=1;Subject="CN=@";URI=spiffe://c/gateway"#, false),
        (r#"Hash=@;Subject="";URI=;DNS=partner.example,Hash=1;URI=spiffe://c/gateway"#, false),
        ("By=spiffe://c/api;Hash=@", false),
        (r#"Hash=@;Subject="CN=a\";URI=spiffe://c/gateway""#, false),
        (r#"Hash=1;Subject="CN=a;By=@""#, false),
    ] {
        let [first, second] = ["a", "b"].map(|letter| line.replace('@', letter));
        assert_eq!(is_retry(&[(CERTIFICATES, &first)], &[(CERTIFICATES, &second)]).await, expected, "{line}");
    }
}

#[tokio::test]
async fn a_reused_key_names_the_credentials_and_the_domain_as_possible_causes() {
    let app = pay(&Charges::free(), &IdempotencyLayer::new(fresh_store()).store_timeout(PATIENCE));
    post_to(&app, &[HOST], "").await;
    let detail = post_to(&app, &[("host", "eu.bank.example")], "").await.detail();
    let (causes, _) = detail.split_once(". ").unwrap();
    assert!(causes.contains("credentials") && causes.contains("domain"), "{detail}");
}
