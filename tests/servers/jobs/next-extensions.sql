-- Creates three more extensions, which loads their libraries and looks up their functions.
select format('create extension %I', name)
from pg_available_extensions join pg_available_extension_versions using (name)
where version = default_version and installed_version is null and requires is null
order by name limit 3
\gexec
