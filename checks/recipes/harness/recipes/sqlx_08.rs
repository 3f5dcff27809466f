extern crate sqlx as sqlx_0_9;
extern crate sqlx_0_8 as sqlx;

example!();
