-- One row for each index that may depend on a rule, and one for each stored column in an index that a rebuild does not compute again.
-- The caller sets `every_index` if a collation has changed. A domain has the output function of its base type.
-- All text is reduced to ASCII, because a database with SQL_ASCII can hold bytes that the session could not receive.
WITH indexes AS (
    SELECT indexrelid, indrelid, relfilenode, relam = 403 AS is_btree, indkey, indclass, indcollation, indexprs, indpred
    FROM pg_index JOIN pg_class c ON c.oid = indexrelid
    WHERE relkind = 'i' AND indrelid >= 16384 AND relnamespace <> 'pg_toast'::regnamespace
), parts AS (
    SELECT relfilenode, 0 AS attnum,
        concat(indexprs, indpred) AS tree,
        concat(pg_get_expr(indexprs, indrelid), pg_get_expr(indpred, indrelid)) AS source,
        classes.names,
        -- The strings in these types sort by the database's collation.
        concat(indcollation, CASE WHEN is_btree AND classes.names ~ 'jsonb_ops|record_ops' THEN ' 100' END) AS collations,
        is_btree AND EXISTS (
            SELECT FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
            WHERE attrelid = indexrelid AND typoutput IN ('bpcharout'::regproc, 'oidvectorout'::regproc) AND atttypmod < 0 AND typtypmod < 0
        ) AS has_inexact_equality
    FROM indexes, LATERAL (SELECT string_agg(opcname, ' ') AS names FROM pg_opclass WHERE oid = ANY (indclass)) classes
    WHERE current_setting('quorate.every_index')::boolean OR indexprs IS NOT NULL OR indpred IS NOT NULL
        OR indclass::oid[] && ARRAY(SELECT oid FROM pg_opclass WHERE oid >= 16384 OR opcintype IN ('bpchar'::regtype, 'oidvector'::regtype))
    UNION ALL
    SELECT relfilenode, attnum, concat(adbin), concat(pg_get_expr(adbin, adrelid)), typoutput::text, '', false
    FROM indexes
    JOIN pg_attribute ON attrelid = indrelid
    JOIN pg_type t ON t.oid = atttypid
    LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum AND attgenerated = 's'
    WHERE (attgenerated = 's' OR typoutput = 'tsvectorout'::regproc)
        AND (attnum = ANY (indkey) OR concat(indexprs, indpred) LIKE '%:varattno ' || attnum || ' %')
)
SELECT relfilenode, attnum,
    regexp_replace(concat_ws(' ', names, functions.words) COLLATE "C", '[^A-Za-z0-9_]+', ' ', 'g'),
    functions.has_user_function,
    source LIKE '%''simple''::regconfig%'
        AND replace(source, 'to_tsvector(''simple''::regconfig', '') COLLATE "C" !~ 'to_tsvector\(|::regconfig',
    has_inexact_equality,
    concat_ws(' ', collations, (SELECT string_agg(found[1], ' ') FROM regexp_matches(tree, ':inputcollid (\d+)', 'g') found))
FROM parts, LATERAL (
    SELECT string_agg(concat_ws(' ', proname, typoutput, CASE WHEN is_user_function THEN pg_get_functiondef(oid) END), ' ') AS words,
        bool_or(is_user_function) AS has_user_function
    FROM (
        -- The languages 12 and 13 are `internal` and `c`.
        SELECT p.oid, proname, typoutput, p.oid >= 16384 AND prolang NOT IN (12, 13) AS is_user_function
        FROM pg_proc p JOIN pg_type t ON t.oid = prorettype
        WHERE p.oid = ANY (ARRAY(SELECT found[1]::oid FROM regexp_matches(tree, ':(?:op)?funcid (\d+)', 'g') found))
    ) called
) functions
ORDER BY 1, 2
