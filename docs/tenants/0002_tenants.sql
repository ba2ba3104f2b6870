-- After a transaction, its connection keeps the setting as an empty text. `nullif` makes sure that
-- the next transaction does not take that text for a tenant.
ALTER TABLE shipments
    ADD tenant text NOT NULL DEFAULT nullif(current_setting('app.tenant', true), '');

-- A unique index also sees hidden rows, so it must include the tenant.
DROP INDEX shipments_reference_is_unique;
CREATE UNIQUE INDEX shipments_reference_is_unique ON shipments (tenant, owner_id, reference) NULLS NOT DISTINCT
WHERE reference IS NOT NULL;

ALTER TABLE shipments ENABLE ROW LEVEL SECURITY;
-- Otherwise the policy would not apply to the table's owner, which is the service under compose.
ALTER TABLE shipments FORCE ROW LEVEL SECURITY;

CREATE POLICY own_tenant ON shipments
    USING (tenant = nullif(current_setting('app.tenant', true), ''));
