//! Every kind of sink against a real or faulty destination, and the conformance suite.

mod amqp;
mod declared;
mod isolation;
