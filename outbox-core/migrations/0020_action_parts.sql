-- A retry or a discard stores the messages of each aggregate in a row of their own, where an erasure
-- finds them. The first row stands for the whole action, and the later rows point to it.
ALTER TABLE operator_actions ADD COLUMN part_of uuid;

CREATE INDEX operator_actions_whole ON operator_actions (started_at, action_id) WHERE part_of IS NULL;
CREATE INDEX operator_actions_parts ON operator_actions (part_of, action_id) WHERE part_of IS NOT NULL;
