//! A manifest that names a feature of a release keeps resolving.

const FEATURES_OF_0_1_3: &str = "actix-web axum cache cli client encryption memory metrics metrics-0_24 mysql \
    postgres redis reqwest-middleware sqlite testing tls-rustls tracing utoipa";

#[test]
fn each_feature_of_0_1_3_exists_and_its_defaults_stay() {
    let manifest = support::read("Cargo.toml");
    let table = manifest.split("\n[").find_map(|table| table.strip_prefix("features]")).unwrap();
    let list_of = |name: &str| table.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(" = "));
    for feature in FEATURES_OF_0_1_3.split(' ') {
        assert!(list_of(feature).is_some(), "the feature {feature} is gone");
    }
    for (feature, enabled) in
        [("default", "memory"), ("default", "axum"), ("metrics-0_24", "metrics"), ("reqwest-middleware", "client")]
    {
        assert!(list_of(feature).unwrap().contains(&format!("\"{enabled}\"")), "{feature} has to enable {enabled}");
    }
}
