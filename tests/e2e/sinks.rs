//! Every kind of sink against a real or faulty destination.

mod amqp;
mod declared;
mod isolation;
