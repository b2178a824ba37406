//! Writing events: the library's transactions, and what an outbox accepts from any writer.

mod constraints;
