//! Text without tensors: tokenizers, chat templates, the parsers of a model's output, and grammars.
//!
//! From the bottom up: [`tokenizer`]; [`chat`] and [`structured_output`], which compiles grammars; [`lark`], which writes
//! their rules; [`parser`]; and [`constraint`], which joins the rules of a request.

pub mod chat;
pub mod constraint;
pub mod lark;
pub mod parser;
pub mod structured_output;
pub mod tokenizer;
pub mod toy;
