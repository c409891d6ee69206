//! Indexes whose entries depend on rules that differ between PostgreSQL's versions, and the searches that reveal an outdated one.

use anyhow::{Context, Result};
use serde_json::Value;

use crate::Cluster;
use crate::postgres::{self, Server};

/// The options of `CREATE DATABASE` for each locale provider.
pub const LIBC: &str = "LOCALE 'C.UTF-8'";
/// It needs version 15, and a build with ICU.
pub const ICU: &str = "LOCALE_PROVIDER icu ICU_LOCALE 'und' LC_COLLATE 'C' LC_CTYPE 'C.UTF-8'";
/// It needs version 17.
pub const BUILTIN: &str = "LOCALE_PROVIDER builtin BUILTIN_LOCALE 'C.UTF-8' LOCALE 'C.UTF-8'";

/// The rows have letters that version 18 folds differently, letters of Unicode 16 and 17, and words that 18 and 19 stem differently.
const SCHEMA: &str = r"
    CREATE EXTENSION amcheck; CREATE EXTENSION pg_trgm; CREATE EXTENSION citext; CREATE EXTENSION unaccent;
    CREATE FUNCTION plain(text) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT public.unaccent(''public.unaccent'', $1)';
    CREATE TABLE texts (id serial PRIMARY KEY, s text);
    INSERT INTO texts (s) VALUES (U&'\0130STANBUL'), (U&'\00C4rger'), (U&'\A7CBx'), (U&'\A7CEx'), (U&'\+01CCD6'), (U&'\A7F1'), (U&'\+01D400'),
        ('added'), ('university');
    CREATE INDEX sorted ON texts (s);
    CREATE INDEX trigrams ON texts USING gin (s gin_trgm_ops);
    CREATE INDEX words ON texts USING gin (to_tsvector('simple', s));
    CREATE INDEX stems ON texts USING gin (to_tsvector('english', s));
    CREATE UNIQUE INDEX folded ON texts (lower(s));
    CREATE INDEX hashed ON texts USING hash ((s::citext));
    CREATE INDEX normal ON texts (normalize(s, NFKD));
    CREATE INDEX unaccented ON texts (plain(s));
    CREATE TABLE articles (s text, stored tsvector GENERATED ALWAYS AS (to_tsvector('english', s)) STORED);
    INSERT INTO articles SELECT s FROM texts;
    CREATE INDEX stored_stems ON articles USING gin (stored)";

/// Each index, and the search for the row `%1$L` that uses it.
const SEARCHES: &str = "
    CREATE FUNCTION misses() RETURNS text LANGUAGE plpgsql SET enable_seqscan = off AS $$
    DECLARE search record; is_found boolean; missed text[] = '{}';
    BEGIN
        FOR search IN SELECT name, format(query, s) AS query FROM texts, (VALUES
            ('sorted', 'texts WHERE s = %1$L'),
            ('trigrams', 'texts WHERE s LIKE ''%%'' || %1$L || ''%%'''),
            ('words', 'texts WHERE to_tsvector(''simple'', s) @@ plainto_tsquery(''simple'', %1$L) OR length(to_tsvector(''simple'', %1$L)) = 0'),
            ('stems', 'texts WHERE to_tsvector(''english'', s) @@ plainto_tsquery(''english'', %1$L) OR length(to_tsvector(''english'', %1$L)) = 0'),
            ('folded', 'texts WHERE lower(s) = lower(%1$L)'),
            ('hashed', 'texts WHERE s::citext = %1$L::citext'),
            ('normal', 'texts WHERE normalize(s, NFKD) = normalize(%1$L, NFKD)'),
            ('unaccented', 'texts WHERE plain(s) = plain(%1$L)'),
            ('stored_stems', 'articles WHERE stored @@ plainto_tsquery(''english'', %1$L) OR length(to_tsvector(''english'', %1$L)) = 0')
        ) searches(name, query) LOOP
            EXECUTE 'SELECT count(*) > 0 FROM ' || search.query INTO is_found;
            IF NOT is_found THEN missed = missed || search.name; END IF;
        END LOOP;
        RETURN array_to_string(ARRAY(SELECT DISTINCT unnest(missed) ORDER BY 1), ' ');
    END $$";

/// Creates `database` with the locale options `provider`, and the indexes in it.
pub async fn create(primary: &Server, database: &str, provider: &str) -> Result<()> {
    postgres::execute(primary, &format!("CREATE DATABASE {database} TEMPLATE template0 ENCODING 'UTF8' {provider}")).await?;
    postgres::execute_in(primary, database, &format!("{SCHEMA}; {SEARCHES}")).await
}

/// Returns the indexes of `database` that do not find one of their rows.
pub async fn misses(server: &Server, database: &str) -> Result<Vec<String>> {
    Ok(postgres::ask_in(server, database, "SELECT misses()").await?.split_whitespace().map(str::to_owned).collect())
}

/// Returns the cause and the fix of each finding with `code` that `quoratectl check` reports.
pub async fn findings(cluster: &Cluster, code: &str) -> Result<Vec<(String, String)>> {
    let done = cluster.ctl(&["check", "--format", "json"]).await?;
    let report: Value = serde_json::from_str(&done.stdout).with_context(|| format!("{done:?}"))?;
    let text = |finding: &Value, field: &str| finding[field].as_str().unwrap_or_default().to_owned();
    let all = report["findings"].as_array().context("the report has no findings")?;
    Ok(all.iter().filter(|finding| finding["code"] == code).map(|finding| (text(finding, "cause"), text(finding, "fix"))).collect())
}

/// Runs the commands in `fix`, in the database that it names.
pub async fn follow(primary: &Server, fix: &str) -> Result<()> {
    let (database, _) = fix.strip_prefix("in the database ").and_then(|rest| rest.split_once(", ")).context("the fix names no database")?;
    for command in fix.split('`').skip(1).step_by(2) {
        postgres::execute_in(primary, database, command).await.with_context(|| command.to_owned())?;
    }
    Ok(())
}
