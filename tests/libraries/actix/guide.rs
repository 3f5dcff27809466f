//! The examples of the guide for actix-web, as doctests.

#![cfg_attr(doctest, doc = include_str!("../../../docs/actix.md"))]
