-- `outboxctl show` and the timeline find a dead letter by its event, and the actions of operators by
-- the ids and keys that they have touched. Without these indexes, both read the whole table.
CREATE INDEX dead_letters_of_event ON dead_letters (event_id);

CREATE INDEX operator_actions_subjects ON operator_actions USING gin ((
    jsonb_path_query_array(details, '$.*.aggregate_id')
    || jsonb_path_query_array(details, '$.*.event_id')
    || jsonb_path_query_array(details, '$.event_ids[*]')
    || CASE command WHEN 'replay' THEN jsonb_path_query_array(details, '$.request.*[*]') ELSE '[]' END
));
