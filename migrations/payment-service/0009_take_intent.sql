-- Lets each payment find its intent by the index. payment-service/schema.sql explains why.
CREATE FUNCTION take_intent(id uuid) RETURNS TABLE (charge_id text, is_abandoned boolean, written_off_at timestamptz)
LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
BEGIN
    RETURN QUERY
    DELETE FROM charge_intents AS intent WHERE payment_id = id
    RETURNING intent.charge_id, abandoned_at IS NOT NULL, CASE WHEN last_error IS NOT NULL THEN closed_at END;
END $$;
