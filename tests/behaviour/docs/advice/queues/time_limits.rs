//! The time limits of the recipes fit together.

use std::time::Duration;

use support::{read, two_instances::printed};

#[test]
fn a_failing_order_is_given_up_within_the_time_to_acknowledge() {
    let limit = printed(&read("examples/recipes/kafka_consumer.rs").replace("payload, ", ".limit("), "limit");
    for code in ["examples/recipes/shipping.rs", "examples/recipes/billing.rs"].map(read) {
        assert!(!code.contains(".lease("), "this test assumes the default lease");
        let sum = limit + Duration::from_secs(30) + printed(&code, "run_timeout");
        assert!(read("examples/recipes/consumer.rs").contains(&format!("{} s here", sum.as_secs())));
        // A call waits 5 s longer than the lease.
        assert!(sum + Duration::from_secs(5) < Duration::from_secs(300));
    }
}
