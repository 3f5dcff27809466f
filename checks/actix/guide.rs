#![doc = include_str!("../../docs/actix.md")]
