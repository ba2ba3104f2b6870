-- An UPDATE by hand appends no event, so payment-service never hears of it. order-service/schema.sql
-- explains the rule.
--
-- The function compares the three columns, and not the trigger's WHEN, because PostgreSQL refuses to
-- change the type of a column that a WHEN names.
CREATE FUNCTION refuse_change_without_event() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF (NEW.status, NEW.amount, NEW.currency) IS DISTINCT FROM (OLD.status, OLD.amount, OLD.currency)
       AND current_setting('orders.allow_change_without_event', true) IS DISTINCT FROM 'on'
    THEN
        RAISE restrict_violation USING
            MESSAGE = format('this change of order %s has no event, so no money would follow it. '
                             'To cancel and refund an order, run: order-service cancel', OLD.id),
            HINT = 'After a loss of data, or in a migration, see "Correct an order by hand" in docs/runbook.md.';
    END IF;
    RETURN NEW;
END $$;

-- The service raises the version with each change, so its changes do not even call the function.
CREATE TRIGGER refuse_change_without_event BEFORE UPDATE ON orders
FOR EACH ROW WHEN (NEW.version = OLD.version) EXECUTE FUNCTION refuse_change_without_event();
