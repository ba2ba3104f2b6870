CREATE TABLE payments (
    -- The event_id of the OrderCreated that asked for it. The gateway finds the charge by this id.
    id                  uuid        PRIMARY KEY,
    order_id            uuid        NOT NULL,
    -- Who may read the payment.
    customer_id         uuid,
    status              text        NOT NULL,
    -- Integer minor units of the currency.
    amount              bigint      NOT NULL,
    currency            text        NOT NULL,
    -- The gateway's id of the charge. NULL if the gateway rejected the request without making one.
    charge_id           text,
    -- Why the payment is declined, or why a pending one is being cancelled.
    reason              text,
    -- Committed before the first refund request. From then on, the money can only go back.
    refund_requested_at timestamptz,
    -- Why the last refund failed. NULL once the gateway has accepted one.
    refund_error        text,
    -- The aggregate_sequence of the payment's last event. A pending payment has no event yet.
    version             bigint      NOT NULL,
    created_at          timestamptz NOT NULL DEFAULT now(),
    updated_at          timestamptz NOT NULL DEFAULT now(),

    -- The second line of defence behind the inbox: an order is charged once.
    CONSTRAINT payments_one_per_order UNIQUE (order_id),
    CONSTRAINT payments_status_is_known
        CHECK (status IN ('pending', 'captured', 'declined', 'refund_pending', 'refunded')),
    CONSTRAINT payments_declined_has_a_reason CHECK (status <> 'declined' OR reason IS NOT NULL),
    CONSTRAINT payments_charged_has_a_charge CHECK (status = 'declined' OR charge_id IS NOT NULL),
    CONSTRAINT payments_amount_is_in_range CHECK (amount BETWEEN 1 AND 9007199254740991),
    CONSTRAINT payments_version_counts_events CHECK (version >= 0 AND (version = 0) = (status = 'pending'))
);

-- outboxctl_problems() reads these every few seconds.
CREATE INDEX payments_open_refunds ON payments (refund_requested_at)
    WHERE refund_requested_at IS NOT NULL AND (refund_error IS NOT NULL OR status NOT IN ('declined', 'refunded'));
