-- One row for each index, and one for each stored column in it whose values PostgreSQL does not compute again in a rebuild.
-- All text is reduced to ASCII, because a database with SQL_ASCII can hold bytes that the session could not receive.
WITH indexes AS (
    SELECT indexrelid, indrelid, relfilenode, indkey, indclass, indcollation, indexprs, indpred
    FROM pg_index JOIN pg_class c ON c.oid = indexrelid
    WHERE relkind = 'i' AND indrelid >= 16384 AND relnamespace <> 'pg_toast'::regnamespace
), parts AS (
    SELECT indexrelid, relfilenode, 0 AS attnum,
        concat(indexprs, indpred) AS tree,
        concat(pg_get_expr(indexprs, indrelid), pg_get_expr(indpred, indrelid)) AS source,
        (SELECT string_agg(opcname, ' ') FROM pg_opclass WHERE oid = ANY (indclass)) AS names,
        indcollation::text AS collations,
        EXISTS (
            SELECT FROM pg_attribute
            WHERE attrelid = indexrelid AND atttypid IN ('bpchar'::regtype, 'oidvector'::regtype) AND atttypmod < 0
        ) AS has_inexact_equality
    FROM indexes
    UNION ALL
    SELECT indexrelid, relfilenode, attnum, concat(adbin), concat(pg_get_expr(adbin, adrelid)),
        CASE WHEN atttypid = 'tsvector'::regtype THEN 'tsvector' END, '', false
    FROM indexes
    JOIN pg_attribute ON attrelid = indrelid AND (attgenerated = 's' OR atttypid = 'tsvector'::regtype)
    LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum AND attgenerated = 's'
    WHERE attnum = ANY (indkey) OR concat(indexprs, indpred) LIKE '%:varattno ' || attnum || ' %'
)
SELECT indexrelid, relfilenode, attnum,
    regexp_replace(concat_ws(' ', names, functions.words) COLLATE "C", '[^A-Za-z0-9_]+', ' ', 'g'),
    functions.has_user_function,
    ARRAY(SELECT DISTINCT found[1] FROM regexp_matches(source COLLATE "C", '''([^'']*)''::regconfig', 'g') found) = '{simple}',
    has_inexact_equality,
    concat_ws(' ', collations, (SELECT string_agg(found[1], ' ') FROM regexp_matches(tree, ':inputcollid (\d+)', 'g') found))
FROM parts, LATERAL (
    SELECT string_agg(concat_ws(' ', proname, prorettype::regtype, CASE WHEN is_user_function THEN pg_get_functiondef(oid) END), ' ') AS words,
        bool_or(is_user_function) AS has_user_function
    FROM (
        -- The languages 12 and 13 are `internal` and `c`.
        SELECT oid, proname, prorettype, oid >= 16384 AND prolang NOT IN (12, 13) AS is_user_function
        FROM pg_proc
        WHERE oid = ANY (ARRAY(SELECT found[1]::oid FROM regexp_matches(tree, ':(?:op)?funcid (\d+)', 'g') found))
    ) called
) functions
ORDER BY 1, 3
