//! Extra sections of the `quoratectl` manual page.

use crate::console::completions::Section;

/// The last sections of the page.
pub(super) const SECTIONS: [Section; 3] = [
    Section {
        heading: "EXIT STATUS",
        terms: &[
            ("0", "Success. Without --strict or quorate.strict, also a request that an agent rejects; see the standard output."),
            ("1", "Failure: the cluster state or the store prevents the command, a prompt was declined, or a member is unreachable."),
            ("2", "Invalid command line."),
        ],
    },
    Section {
        heading: "ENVIRONMENT",
        terms: &[
            ("PATRONICTL_CONFIG_FILE", "The configuration file, like --config-file."),
            ("DCS_URL", "The store, like --dcs-url."),
            ("PATRONI_*", "Settings that override the file. Without a file, PATRONI_CONFIGURATION may hold the whole configuration."),
            ("PATRONI_LOG_LEVEL", "The lowest level that is logged to standard error. The default is WARNING."),
            ("EDITOR, PAGER, LESS, NO_COLOR", "The editor, pager and colors that edit-config uses."),
        ],
    },
    Section {
        heading: "FILES",
        terms: &[
            ("~/.config/quorate/quoratectl.yaml", "The default configuration file."),
            ("~/.config/patroni/patronictl.yaml", "Used if the default configuration file does not exist."),
            ("/etc/quorate/patroni.yml, /etc/quorate/router.yml", "Used if no other file, URL or variable names a store."),
        ],
    },
];
