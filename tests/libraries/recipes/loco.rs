//! The recipe for loco. It only has to compile, because a context of loco needs a whole application.

// The recipes have shorter lines than the rest of the code.
#[rustfmt::skip]
#[path = "../../../examples/recipes/loco.rs"]
pub mod recipe;
