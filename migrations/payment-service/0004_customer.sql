-- Who may read the payment. NULL for earlier payments, which no authenticated customer sees.
ALTER TABLE payments ADD customer_id uuid;
