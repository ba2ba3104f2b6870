-- The hint names the page that has the procedure.
CREATE OR REPLACE FUNCTION refuse_change_without_event() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF (NEW.status, NEW.amount, NEW.currency) IS DISTINCT FROM (OLD.status, OLD.amount, OLD.currency)
       AND current_setting('orders.allow_change_without_event', true) IS DISTINCT FROM 'on'
    THEN
        RAISE restrict_violation USING
            MESSAGE = format('this change of order %s has no event, so no money would follow it. '
                             'To cancel and refund an order, run: order-service cancel', OLD.id),
            HINT = 'After a loss of data, or in a migration, see docs/rare/correct-order.md.';
    END IF;
    RETURN NEW;
END $$;
