//! Guarantee 8: no order is paid without money, and no money is kept without a paid order.

mod contract;
mod disputes;
mod gateway;
mod gateway_move;
pub mod money;
mod providers;
mod stripe;
mod webhooks;
