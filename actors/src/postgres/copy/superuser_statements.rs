//! Lets a role that is not a superuser restore owners and grantors.

use pgcapture_engine::apply::initial_copy::SuperuserStatement;

use crate::postgres::{quote_ident, quote_literal};

/// Returns a replacement for `statement` if `statement` needs a superuser.
pub(super) fn replacement(statement: &str) -> Option<String> {
    let run = |sql: &str| format!("EXECUTE {};", quote_literal(sql));
    let block = match SuperuserStatement::parse(statement)? {
        SuperuserStatement::Grantor(sql) => return Some(sql),
        // Skip the change unless our role is a member of the owner. The preflight checks require that
        // membership for every owner of `public` except the bootstrap superuser.
        SuperuserStatement::PublicOwner { owner } => format!(
            "BEGIN IF EXISTS (SELECT FROM pg_roles WHERE rolname = {} AND pg_has_role(oid, 'MEMBER')) THEN {} END IF; END",
            quote_literal(&owner),
            run(statement)
        ),
        // Skip the comment unless our role owns the schema. The schema comparison reports a comment that differs.
        SuperuserStatement::SchemaComment { schema } => format!(
            "BEGIN IF EXISTS (SELECT FROM pg_namespace WHERE nspname = {} AND pg_has_role(nspowner, 'USAGE')) \
             THEN {} END IF; END",
            quote_literal(&schema),
            run(statement)
        ),
        SuperuserStatement::ObjectOwner { schema, owner } => {
            let (privilege, role) = (
                format!("CREATE ON SCHEMA {}", quote_ident(&schema)),
                quote_ident(&owner),
            );
            format!(
                "DECLARE is_lent boolean := EXISTS (SELECT FROM pg_namespace WHERE nspname = {} \
                  AND pg_has_role(nspowner, 'USAGE') AND NOT has_schema_privilege({}::name, oid, 'CREATE')); \
                 BEGIN IF is_lent THEN {} END IF; {} IF is_lent THEN {} END IF; END",
                quote_literal(&schema),
                quote_literal(&owner),
                run(&format!("GRANT {privilege} TO {role}")),
                run(statement),
                run(&format!("REVOKE {privilege} FROM {role}"))
            )
        }
    };
    Some(format!("DO {}", quote_literal(&block)))
}
