-- Drops the tables and functions of DDL capture
--
-- The event triggers must have been dropped. The schema stays if it has other objects.

SET LOCAL search_path = pg_catalog, pg_temp;

-- An open transaction may still run the dropped triggers. Wait for those transactions, but for 2 seconds at most.
DO $do$
DECLARE
    deadline constant timestamptz := clock_timestamp() + '2 s';
    earlier constant text[] := ARRAY(
        SELECT virtualxid FROM pg_locks JOIN pg_stat_activity USING (pid)
        WHERE locktype = 'virtualxid' AND granted AND datname = current_database() AND pid <> pg_backend_pid()
        AND usesysid IS NOT NULL AND application_name !~ '^pgcapture');
BEGIN
    WHILE clock_timestamp() < deadline AND EXISTS (SELECT FROM pg_locks WHERE virtualxid = ANY (earlier)) LOOP
        PERFORM pg_sleep(0.02);
    END LOOP;
END
$do$;

/* lock */

DO $do$
DECLARE
    ours oid[];
    made text;
BEGIN
    IF to_regproc('pgcapture.move_tables') IS NOT NULL THEN
        PERFORM pgcapture.move_tables(oid, '2 s'::interval) FROM pg_publication
        WHERE oid IN (SELECT publication FROM pgcapture.ddl_patterns);
    END IF;
    -- With those of earlier releases.
    ours := ARRAY(SELECT p.oid FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace
        WHERE nspname = 'pgcapture' AND proname IN (
            'accepts_updates', 'add_table', 'after_table', 'altered_tables', 'are_unselected', 'author_rights',
            'await_granted_tables', 'await_node',
            'await_publication', 'awaits_ancestor', 'before_ddl', 'block_grants', 'call_stack', 'callers_publication',
            'check_ddl_publications', 'check_files', 'check_operations', 'check_owners', 'check_partition_filters',
            'clock_correction', 'column_types', 'has_filter', 'partition_filters',
            'ddl_publications', 'default_privileges', 'delete_membership',
            'detach_correction', 'detach_once', 'detach_preparation', 'detached_partition', 'dropped_objects',
            'empty_spares', 'exact_grant', 'exact_index', 'find_relation', 'finish_type_changes',
            'effective_path', 'first_statement', 'forget_readers',
            'forget_rows', 'forget_table', 'former_grantees', 'gather_tables', 'granted_tables', 'guard_rows', 'has_tag',
            'index_names_correction', 'invalidate_pgoutput', 'is_boundary', 'is_in_script', 'is_new_table',
            'is_our_publication', 'is_own_statement', 'is_own_write', 'is_recent',
            'is_repacking', 'is_replaying', 'is_selected', 'is_temporary', 'keep_unseen_writable', 'keep_writable', 'key_names_correction',
            'leaves', 'like_correction', 'listing_publications', 'lock_for_removal', 'locked_publications', 'lost_keys_correction',
            'main_publication', 'maintain', 'make_acceptable', 'makes_nothing', 'makes_temporary', 'mark_of',
            'may_delete_membership', 'may_have_truncated', 'move_table', 'move_tables', 'next_statement', 'not_null_correction',
            'not_null_preparation', 'note_caller', 'note_files', 'note_grantees', 'note_migrations',
            'note_shadowing', 'note_type_change', 'note_writers',
            'notify_client', 'only_casts', 'open_writers', 'own_statement_mark', 'owner_set_by',
            'owns_object', 'plain_parts', 'publish_later', 'publish_new_table', 'publish_table',
            'published_parents', 'published_schemas', 'readers',
            'record_ddl', 'recorded_count', 'recover_files', 'recover_migrations', 'recover_state',
            'remember_grantees', 'remember_identity', 'remember_owners',
            'replay_adjustments', 'replica_block', 'replicated_publication', 'report_attached',
            'report_conversion', 'report_failure', 'report_hidden_defaults', 'report_joined', 'report_late_writers',
            'report_made', 'report_missed', 'report_parents', 'report_renamed_schema',
            'report_relabelled', 'report_replayed', 'report_schema_members', 'report_stale', 'report_type_users', 'republish_table', 'resume_table',
            'revoke_excess', 'revoked_tables', 'run_own', 'running_statement',
            'runs_script', 'send_stale', 'sequence_names_correction', 'session_mark',
            'set_patterns', 'settings_preparation', 'shadowing_setting', 'source_publications', 'spares',
            'statement_of_function',
            'suspend_table', 'table_schemas', 'take_over', 'tell_of_altered_table', 'tell_of_table', 'type_users', 'touched_objects',
            'unpublish_tables', 'update_readers', 'usable_spares', 'used_objects', 'waiting_tables', 'watch_tables',
            'with_ancestors', 'with_standard_strings',
            'without_temporary', 'without_temporary_like', 'without_unicode_escapes', 'write_notice',
            'write_row'));
    -- Tables without a key get their replica identity back, unless a publication still needs it.
    IF to_regclass('pgcapture.ddl_state') IS NOT NULL THEN
        FOR made IN SELECT format('ALTER TABLE ONLY %s REPLICA IDENTITY %s', relation,
                CASE value WHEN 'd' THEN 'DEFAULT' ELSE 'NOTHING' END)
            FROM pgcapture.ddl_state JOIN pg_class c ON c.oid = relation
            WHERE kind = 'identity' AND (relreplident = 'f' OR relkind = 'p' AND value = 'n') AND NOT EXISTS (
                SELECT FROM pg_publication_rel
                WHERE prrelid = relation OR prrelid IN (SELECT relid FROM pg_partition_ancestors(relation)))
        LOOP
            EXECUTE made;
        END LOOP;
    END IF;
    DROP TABLE IF EXISTS pgcapture.ddl_logs, pgcapture.ddl_patterns, pgcapture.ddl_state;
    DROP SEQUENCE IF EXISTS pgcapture.ddl_place, pgcapture.ddl_own, pgcapture.ddl_nested;
    -- One statement, because the database's own event triggers run for each statement and may be slow.
    IF cardinality(ours) > 0 THEN
        EXECUTE 'DROP FUNCTION ' || array_to_string(ours::regprocedure[], ', ');
    END IF;
    BEGIN
        DROP SCHEMA IF EXISTS pgcapture;
    EXCEPTION WHEN dependent_objects_still_exist THEN
        NULL;
    END;
END
$do$;
