-- Returns no row, or one with three lists: the public roles that have a privilege, the tables and
-- sequences that they have it on, and the grantees to revoke it from, if a grant is the cause.
WITH named AS (
    SELECT to_regclass(name)::oid AS id FROM unnest(ARRAY[{tables}]) name
), tables AS (
    SELECT id FROM named
    UNION SELECT inhrelid FROM pg_inherits JOIN named ON inhparent = id
    -- An inbox can have any name.
    UNION SELECT pg_class.oid FROM pg_class JOIN pg_attribute ON attrelid = pg_class.oid
    WHERE relnamespace = to_regnamespace(quote_ident(current_schema())) AND relkind = 'r'
        AND relnatts = 2 AND attname IN ('message_key', 'handled_at')
    GROUP BY pg_class.oid HAVING count(*) = 2
), objects AS (
    SELECT id FROM tables
    UNION SELECT objid FROM pg_depend JOIN pg_sequence ON seqrelid = objid JOIN tables ON refobjid = id
    WHERE classid = 'pg_class'::regclass
), public_roles (role) AS (
    -- The functions below follow role memberships, and accept `public` as a role.
    SELECT rolname FROM pg_roles WHERE rolname IN ({public_roles}) UNION SELECT 'public'
), exposed AS (
    SELECT role, id, relowner, relacl FROM public_roles, objects JOIN pg_class ON oid = id
    WHERE has_schema_privilege(role, relnamespace, 'USAGE') AND CASE relkind
        WHEN 'S' THEN has_sequence_privilege(role, id, 'USAGE, SELECT, UPDATE')
        ELSE has_any_column_privilege(role, id, 'SELECT, INSERT, UPDATE, REFERENCES')
            OR has_table_privilege(role, id, 'DELETE, TRUNCATE, TRIGGER') END
), grantees AS (
    SELECT DISTINCT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS grantee
    FROM exposed,
        LATERAL (SELECT relacl UNION ALL SELECT attacl FROM pg_attribute WHERE attrelid = id) acls (acl),
        aclexplode(acl)
    WHERE CASE WHEN grantee = 0 THEN true WHEN role = 'public' OR grantee = relowner THEN false
        ELSE pg_has_role(role, grantee, 'USAGE') END
)
SELECT CASE WHEN bool_or(role = 'public') THEN 'PUBLIC' ELSE string_agg(DISTINCT role::text, ', ') END,
    string_agg(DISTINCT (pg_identify_object('pg_class'::regclass, id, 0)).identity, ', '),
    (SELECT string_agg(grantee, ', ' ORDER BY grantee) FROM grantees)
FROM exposed HAVING count(*) > 0
