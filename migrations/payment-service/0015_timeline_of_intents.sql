-- An intent does not show whether the gateway has answered, so its step must not claim that it has not.
CREATE OR REPLACE FUNCTION outboxctl_timeline(event_ids uuid[])
RETURNS TABLE (event_id uuid, at timestamptz, actor text, description text)
LANGUAGE sql STABLE AS $$
    SELECT id, CASE WHEN status IN ('refund_pending', 'refunded') THEN created_at ELSE updated_at END, 'payment gateway',
           CASE status WHEN 'pending' THEN 'pending: charge ' || charge_id
                       WHEN 'declined' THEN 'declined: ' || reason
                       ELSE 'took the money: charge ' || charge_id END
    FROM payments
    WHERE id = ANY (event_ids)
    UNION ALL
    SELECT id, updated_at, 'payment gateway',
           CASE status WHEN 'refunded' THEN 'returned' ELSE 'is returning' END || ' the money of charge ' || charge_id
    FROM payments
    WHERE id = ANY (event_ids) AND status IN ('refund_pending', 'refunded')
    UNION ALL
    SELECT payment_id, requested_at, 'payment gateway',
           'was asked for the money, and no result is stored: the customer may have been charged'
    FROM charge_intents
    WHERE payment_id = ANY (event_ids)
    UNION ALL
    SELECT id, written_off_at, 'payment gateway', 'the charge is written off: an operator has taken over returning the money'
    FROM (SELECT id, written_off_at FROM payments UNION ALL SELECT payment_id, closed_at FROM charge_intents) AS charges
    WHERE id = ANY (event_ids) AND written_off_at IS NOT NULL
$$;
