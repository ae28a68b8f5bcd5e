//! Revokes `EXECUTE` on a new function from every role but its owner, whatever the default privileges have granted.

/// `function` is a qualified name that needs no quotes and has no overloads.
pub(super) fn make_private_sql(function: &str) -> String {
    format!(
        "DO $$ DECLARE grantee_name text; BEGIN REVOKE ALL ON FUNCTION {function} FROM public; \
         FOR grantee_name IN SELECT grantee::regrole FROM pg_proc, aclexplode(proacl) \
          WHERE oid = '{function}'::regproc AND grantee <> proowner \
         LOOP EXECUTE 'REVOKE ALL ON FUNCTION {function} FROM ' || grantee_name; END LOOP; END $$"
    )
}
