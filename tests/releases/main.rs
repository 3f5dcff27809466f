//! What released versions stored still works. `shop/` and `configurations/` are programs that these tests start.

mod dumps;
mod orders;
mod program;

mod compatibility;
mod features;
mod half_done;
mod payments;
mod records;
mod rollback;
mod values;
