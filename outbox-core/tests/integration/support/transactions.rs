//! The application's choice between a transaction for each event and shared transactions.

use outbox_core::Handlers;

#[derive(Debug, Clone, Copy)]
pub enum Transactions {
    /// The library's default.
    Own,
    Shared,
}

impl Transactions {
    pub fn apply_to(self, handlers: Handlers) -> Handlers {
        match self {
            Self::Own => handlers,
            Self::Shared => handlers.with_shared_transactions(),
        }
    }
}

/// Makes two tests of an async function that takes [`Transactions`], one for each choice.
macro_rules! test_with_both_choices {
    ($test:ident) => {
        mod $test {
            use crate::support::Transactions;

            #[tokio::test]
            async fn own_transactions() {
                super::$test(Transactions::Own).await;
            }

            #[tokio::test]
            async fn shared_transactions() {
                super::$test(Transactions::Shared).await;
            }
        }
    };
}
pub(crate) use test_with_both_choices;
