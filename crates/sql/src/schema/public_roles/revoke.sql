-- Default privileges can grant new tables to roles that stand for anyone, as on Supabase. This
-- revokes the grants that such a role holds or inherits, and keeps all others.
DO $do$
DECLARE
    tables oid[] := ARRAY[{tables}]::regclass[];
    functions oid[] := ARRAY[{functions}]::regprocedure[];
    sequences oid[] := ARRAY(SELECT objid FROM pg_depend JOIN pg_sequence ON seqrelid = objid
        WHERE classid = 'pg_class'::regclass AND refobjid = ANY (tables));
    exposed record;
BEGIN
    FOR exposed IN
        SELECT DISTINCT target, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS holder
        FROM (
            SELECT 'TABLE ' || oid::regclass, relowner, relacl FROM pg_class
            WHERE oid = ANY (tables || sequences)
            UNION ALL SELECT 'FUNCTION ' || oid::regprocedure, proowner, proacl FROM pg_proc
            WHERE oid = ANY (functions)
        ) objects (target, owner_id, acl), aclexplode(acl)
        WHERE grantee = 0 OR grantee <> owner_id AND EXISTS (SELECT FROM pg_roles
            WHERE rolname IN ({public_roles})
                AND NOT rolsuper AND pg_has_role(oid, grantee, 'USAGE'))
    LOOP
        EXECUTE format('REVOKE ALL ON %s FROM %s', exposed.target, exposed.holder);
    END LOOP;
END $do$;
